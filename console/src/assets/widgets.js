// The parts that the views share: panels, badges, bars and tables.

import { h, name } from "./dom.js";
import { UNKNOWN, count, duration } from "./format.js";
import { change, linkWith, setting } from "./route.js";

/** Rows per page. It bounds the work of a drawing, however many volumes or mounts there are. */
const PAGE_ROWS = 50;
const COLLATOR = new Intl.Collator("en", { numeric: true });

/** A titled panel for a feed. It calls `body` only with a value, and marks a value that is not current. */
export function panel(id, title, feed, body, controls = null) {
  const isStale = feed.value !== null && !feed.current;
  const missing = feed.loading ? "Loading…" : `Unknown: ${feed.reason}`;
  return h(
    isStale ? "section.panel.stale" : "section.panel",
    { id: `panel-${id}`, "aria-labelledby": `title-${id}` },
    h("div.panel-head", {}, h("h2", { id: `title-${id}` }, title), controls),
    isStale && h("p.stale-note", {}, `Stale: last known ${duration(feed.age)} ago; ${feed.reason}`),
    h("div.panel-body", {}, feed.value === null ? empty(missing) : body(feed.value)),
  );
}

export const empty = (text) => h("p.empty", {}, text);

/** `tone` is "good", "warn", "bad", "busy" or "plain". The text carries the meaning; the colour repeats it. */
export const badge = (tone, text) => h(`span.badge.${tone}`, {}, text);

/** A bar that fills with `used`, and changes colour when it is nearly full. */
export function bar(used, total) {
  const share = total > 0 ? Math.min(used / total, 1) : used > 0 ? 1 : 0;
  const tone = share >= 0.95 ? "bad" : share >= 0.85 ? "warn" : "accent";
  const fill = h("rect.fill", { width: `${(share * 100).toFixed(1)}%`, height: "100%" });
  return h("span.usage", {}, h(`svg.bar.${tone}`, { "aria-hidden": true }, fill), `${Math.floor(share * 100)} %`);
}

/** Links that choose one value of a setting. The first choice is the default. */
export function choice(key, label, choices) {
  const chosen = chosenOf(key, choices);
  const link = ([value, text]) =>
    h("a", { href: linkWith({ [key]: value }), "aria-current": value === chosen ? "true" : null }, text);
  return h("div.choice", { role: "group", "aria-label": label }, choices.map(link));
}

/** The value of a setting if it is one of the choices, and else the first choice. */
export const chosenOf = (key, choices) => (choices.find(([value]) => value === setting(key)) ?? choices[0])[0];

/** A column of names that can be sorted. */
export const names = (title, key) => ({ title, wide: true, key, cell: (row) => name(key(row)) || UNKNOWN });
/** A column of numbers that can be sorted. */
export const numbers = (title, key, format = count) => ({ title, numeric: true, key, cell: (row) => format(key(row)) });

/** A table. A column has a `title` and a `cell(row)`, and may be `numeric`, `wide` or one of `actions`. */
export function table(label, columns, rows, head = (column) => cell("th", column, { scope: "col" }, column.title)) {
  const line = (row) =>
    h(
      "tr",
      {},
      columns.map((column) => cell("td", column, { "data-title": column.title }, column.cell(row))),
    );
  const whole = h("table", {}, h("thead", {}, h("tr", {}, columns.map(head))), h("tbody", {}, rows.map(line)));
  return h("div.scroller", { role: "group", "aria-label": `Table of ${label}`, tabindex: 0 }, whole);
}

function cell(tag, column, attributes, content) {
  const kinds = ["numeric", "wide", "actions"].filter((kind) => column[kind]);
  return h([tag, ...kinds].join("."), attributes, content);
}

/** The box that filters a `listing`. */
export function filterBox(label) {
  const oninput = (event) => change({ q: event.target.value, page: "" });
  const attributes = { id: "filter", type: "search", placeholder: label, "aria-label": label, value: setting("q") };
  return h("input", { ...attributes, "aria-keyshortcuts": "/", autocomplete: "off", spellcheck: false, oninput });
}

/** A table with a filter on `text(row)`, pages, and sorting by each column that has a `key(row)`. */
export function listing(label, columns, rows, text, prefix = "") {
  // A second listing of a view has a prefix, and so settings of its own.
  const own = (key) => setting(prefix + key);
  const linkWithOwn = (changes) =>
    linkWith(Object.fromEntries(Object.entries(changes).map(([key, value]) => [prefix + key, value])));
  const words = own("q").toLowerCase().split(" ");
  const found = rows.filter((row) => {
    const haystack = text(row).toLowerCase();
    return words.every((word) => haystack.includes(word));
  });
  if (found.length === 0) return empty(rows.length === 0 ? `There are no ${label}.` : `No ${label} match the filter.`);

  const sorted = columns.find((column) => column.key && column.title === own("sort"));
  const isDescending = own("order") === "descending";
  if (sorted) found.sort((a, b) => compare(sorted.key(a), sorted.key(b)) * (isDescending ? -1 : 1));
  const head = (column) => {
    if (!column.key) return cell("th", column, { scope: "col" }, column.title);
    const order = (column === sorted ? !isDescending : column.numeric) ? "descending" : "";
    const state = column !== sorted ? null : isDescending ? "descending" : "ascending";
    const link = h("a", { href: linkWithOwn({ sort: column.title, order, page: "" }) }, column.title);
    return cell("th", column, { scope: "col", "aria-sort": state }, link);
  };

  const pages = Math.ceil(found.length / PAGE_ROWS);
  const page = Math.min(Math.max(Number.parseInt(own("page"), 10) || 1, 1), pages);
  const [first, end] = [(page - 1) * PAGE_ROWS, Math.min(page * PAGE_ROWS, found.length)];
  const turn = (title, to) =>
    h("a.button", to < 1 || to > pages ? { "aria-disabled": true } : { href: linkWithOwn({ page: to }) }, title);
  const all = found.length < rows.length ? ` (${count(rows.length)} in all)` : "";
  return [
    table(label, columns, found.slice(first, end), head),
    h(
      "div.pager",
      {},
      h("span", {}, `${count(first + 1)}–${count(end)} of ${count(found.length)}${all}`),
      pages > 1 && [turn("Previous", page - 1), turn("Next", page + 1)],
    ),
  ];
}

/** Orders strings as people do, and unknown numbers first. */
export const compare = (a, b) => (typeof a === "string" ? COLLATOR.compare(a, b) : (a ?? -1) - (b ?? -1));
