// The map of groups: one cell for each group, in the state that the metadata leader reports.

import { h } from "./dom.js";
import { read } from "./feeds.js";
import { bytes, count, duration, plural } from "./format.js";
import { change, setting } from "./route.js";
import { empty, panel } from "./widgets.js";

/** By the letter in the API. `mark` is a path within a cell, so that no state depends on colour alone. */
const STATES = {
  h: { name: "healthy", meaning: "all replicas are in sync", mark: null },
  m: { name: "moving", meaning: "a replica is moving to another disk", mark: "m.4 .3l.2 .2l-.2 .2" },
  r: { name: "rebuilding", meaning: "a missing replica is being copied", mark: "m.3 .6l.2 -.2l.2 .2" },
  d: { name: "degraded", meaning: "it lacks a replica", mark: "m.3 .5h.4" },
  b: { name: "blocked", meaning: "its writes wait", mark: "m.33 .33l.34 .34m0 -.34l-.34 .34" },
};
/** Beyond these numbers of columns, the cells are too small for marks and for gaps. */
const [MARKED_COLUMNS_MAX, SPACED_COLUMNS_MAX] = [64, 128];

export function groupsPanel(status) {
  return panel("groups", "Groups", status, ({ groups: { total, map: states }, rebuild }) => {
    if (total === 0) return empty("The pool is not formed yet.");
    if (states === null) return empty("Unknown: no metadata leader reports the state of the groups.");
    const number = /^\d+$/.test(setting("group")) ? Number(setting("group")) : null;
    const chosen = number < states.length ? number : null;
    const key = ([letter, { name, meaning }]) => {
      const cells = states.split(letter).length - 1;
      return h(`li.${name}`, { title: meaning }, h("span.key", {}, name), " ", h("b", {}, count(cells)));
    };
    return [
      map(states, chosen),
      h("ul.legend", {}, Object.entries(STATES).map(key)),
      progress(rebuild),
      h("p.note", {}, chosen === null ? "Select a group to see its disks." : details(chosen, STATES[states[chosen]])),
    ];
  });
}

function map(states, chosen) {
  // About four times as wide as high.
  const columns = Math.max(32, 2 ** Math.floor(Math.log2(states.length) / 2 + 1));
  const rows = Math.ceil(states.length / columns);
  const corner = (group) => `M${group % columns} ${Math.floor(group / columns)}`;
  const layer = ([letter, { name, mark }]) => {
    const [cells, marks] = [[], []];
    for (let row = 0; row < rows; row++) {
      for (const run of states.slice(row * columns, (row + 1) * columns).matchAll(new RegExp(`${letter}+`, "g"))) {
        const [first, length] = [row * columns + run.index, run[0].length];
        cells.push(`${corner(first)}h${length}v1h-${length}z`);
        if (mark && columns <= MARKED_COLUMNS_MAX)
          marks.push(...Array.from({ length }, (_, n) => corner(first + n) + mark));
      }
    }
    return h(`g.${name}`, {}, h("path.cells", { d: cells.join("") }), h("path.marks", { d: marks.join("") }));
  };
  const lines = (last, line) => Array.from({ length: last + 1 }, (_, n) => line(n)).join("");
  const gaps = lines(columns, (x) => `M${x} 0V${rows}`) + lines(rows, (y) => `M0 ${y}H${columns}`);

  const choose = (group) => group >= 0 && group < states.length && change({ group });
  const onclick = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const cellAt = (offset) => Math.floor((offset * columns) / box.width);
    choose(cellAt(event.clientY - box.top) * columns + cellAt(event.clientX - box.left));
  };
  const onkeydown = (event) => {
    if (event.key === "Escape") change({ group: "" });
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
    if (!step || event.altKey) return;
    event.preventDefault();
    choose(setting("group") === "" ? 0 : Number(setting("group")) + step);
  };
  const label = `Map of ${plural(states.length, "group")}. The arrow keys select a group.`;
  return h(
    "div.map",
    { tabindex: 0, role: "group", "aria-label": label, onclick, onkeydown },
    h(
      "svg",
      { viewBox: `0 0 ${columns} ${rows}`, "aria-hidden": true },
      Object.entries(STATES).map(layer),
      columns <= SPACED_COLUMNS_MAX && h("path.gaps", { d: gaps, "stroke-width": 0.14 }),
      chosen !== null && h("path.chosen", { d: `${corner(chosen)}h1v1h-1z` }),
    ),
  );
}

function progress(rebuild) {
  const left = rebuild.lost + rebuild.draining + rebuild.moving + rebuild.under_way;
  if (left === 0) return null;
  const time = rebuild.seconds_left === null ? "no time estimate yet" : `about ${duration(rebuild.seconds_left)}`;
  return h(
    "p.progress",
    {},
    h("b", {}, `${plural(left, "replica")} to copy`),
    `, ${count(rebuild.under_way)} in progress: about ${bytes(rebuild.bytes_left)}, ${time}.`,
  );
}

function details(group, { name, meaning }) {
  const feed = read("placement");
  const own = feed.current && feed.value.others?.[group - feed.value.groups.length + feed.value.others.length];
  const label = own ? `${own[0]}, for volumes with ${plural(own[1], "replica")},` : group;
  const title = h("b", {}, `Group ${label} is ${name}: ${meaning}. `);
  if (!feed.current || !feed.value.groups[group])
    return [title, !feed.loading && `Its disks are unknown: ${feed.reason}`];
  const disk = (index) => `node ${feed.value.disks[index][0]} disk ${feed.value.disks[index][1]}`;
  const [[primary, ...others], syncing, absent] = feed.value.groups[group];
  const list = (label, disks) => (disks.length > 0 ? ` ${label}: ${disks.map(disk).join(", ")}.` : "");
  const lists = [list("Also in sync", others), list("Catching up", syncing), list("Not in the view", absent)];
  return [title, `Primary: ${disk(primary)}.`, lists];
}
