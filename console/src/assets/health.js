// The cluster's state with its findings and their remedies, and the figures at the top of the overview.

import { h, name, redraw } from "./dom.js";
import { UNKNOWN, bytes, count, duration, sentence, time } from "./format.js";
import { hasLeader } from "./nodes.js";
import { linkTo, linkWith, setting } from "./route.js";
import { badge } from "./widgets.js";

export const SEVERITY_TONES = { notice: "plain", warning: "warn", degraded: "warn", unavailable: "bad" };

const STATES = {
  healthy: { title: "Healthy", tone: "good", meaning: "The cluster serves with full redundancy." },
  degraded: { title: "Degraded", tone: "warn", meaning: "The cluster serves with less redundancy." },
  unavailable: { title: "Unavailable", tone: "bad", meaning: "Some reads or writes wait or fail." },
  unknown: { title: "Unknown", tone: "plain", meaning: "No metadata server is reachable." },
};
const BACKUPS_FAILING = { title: "Backups are failing", tone: "warn", meaning: "The cluster serves normally." };
/** The findings that are listed before the user asks for all. */
const FINDINGS_BRIEF = 5;
/** The findings that are decided on the page of their volume. */
const HELD = ["backup_held", "standby_held"];
const COPIED_MS = 2000;
/** A command in a remedy. It ends with its sentence, but not within quotes, so no name can start another one. */
const COMMAND = /(?<=: )((?:holdfast|systemctl|journalctl|kubectl|helm) (?:'[^']*'|\\'|[^'.]|\.(?! ))+)/;

let copied = { command: null, at: 0 };

/** The state to show. A status that is not current says nothing about the present. */
export function verdict(status) {
  if (status.current && status.value.healthy && status.value.backups_failing) return BACKUPS_FAILING;
  if (status.current) return STATES[status.value.state] ?? STATES.unknown;
  if (status.loading) return { title: "Connecting", tone: "plain", meaning: "" };
  const last = status.value && ` It was ${status.value.state} ${duration(status.age)} ago.`;
  return { ...STATES.unknown, meaning: `Cannot tell the cluster's state: ${status.reason}.${last ?? ""}` };
}

export function healthPanel(status) {
  const { title, tone, meaning } = verdict(status);
  const findings = status.value?.findings ?? [];
  const showsAll = setting("findings") === "all";
  const toggle = h(
    "a",
    { href: linkWith({ findings: showsAll ? "" : "all" }) },
    showsAll ? "Show fewer" : `Show all ${count(findings.length)} findings`,
  );
  return h(
    `section.panel.health.${tone}${status.current ? "" : ".stale"}`,
    { id: "panel-health", "aria-label": "Health" },
    h("div.verdict", {}, h("h2", {}, title), h("p.muted", {}, meaning)),
    h("ul.findings.panel-body", {}, (showsAll ? findings : findings.slice(0, FINDINGS_BRIEF)).map(finding)),
    findings.length > FINDINGS_BRIEF && h("p.note", {}, toggle),
  );
}

export function finding({ code, subject, severity, summary, effect, action, since }) {
  const of = subject.replace(/^volume /, "");
  const decide =
    HELD.includes(code) &&
    setting("name") !== of &&
    h("a.decide", { href: linkTo("volumes", { name: of }) }, `Decide on the page of ${name(of)}`);
  return h(
    "li",
    {},
    h("div", {}, badge(SEVERITY_TONES[severity] ?? "plain", severity)),
    h(
      "div",
      {},
      h("h3", {}, sentence(summary), " ", h("small", {}, code, since && `, since ${time(Date.parse(since))}`)),
      h("p.muted", {}, `Effect: ${effect}`),
      h(
        "p.action",
        {},
        action.split(COMMAND).map((part, at) => (at % 2 === 1 ? command(part) : part)),
      ),
      decide,
    ),
  );
}

function command(text) {
  const onclick = async () => {
    await navigator.clipboard.writeText(text);
    copied = { command: text, at: Date.now() };
    redraw();
  };
  const isCopied = copied.command === text && Date.now() - copied.at < COPIED_MS;
  return [h("code", {}, text), h("button", { onclick, "aria-label": `Copy ${text}` }, isCopied ? "Copied" : "Copy")];
}

export function tiles(status, volumes) {
  const tile = (href, title, feed, value, note, tone = null) => {
    const classes = `${feed.current ? "" : ".stale"}${tone ? `.${tone}` : ""}`;
    const remark = value === null ? "unknown" : feed.current ? note : "stale";
    return h(`a.tile${classes}`, { href }, title, h("b", {}, value ?? UNKNOWN), h("small", {}, remark));
  };
  const servers = (title, list) => {
    if (!list) return tile("#nodes", title, status, null);
    const down = list.filter((server) => server.state !== "up").length;
    const value = `${list.length - down} of ${list.length}`;
    return tile("#nodes", title, status, value, down > 0 ? `${down} down` : "up", down > 0 ? "bad" : null);
  };
  const led = status.value && hasLeader(status.value) ? status.value : null;
  const pool = led?.pool;
  const deleted = led?.deleted?.volumes ? bytes(led.deleted.bytes_used) : null;
  const held = deleted ? `; deleted volumes hold ${deleted} until “volume purge”, or their retention ends` : "";
  const total = pool && `of ${bytes(pool.total)}${held}`;
  const stored = volumes.value?.every((volume) => volume.bytes_used !== null)
    ? `${bytes(volumes.value.reduce((total, volume) => total + volume.bytes_used, 0))} in files`
    : "usage unknown";
  return h(
    "div.tiles",
    {},
    servers("Metadata servers", status.value?.metadata),
    servers("Storage nodes", led?.storage),
    tile("#nodes", "Free space", status, pool ? bytes(pool.available) : null, total),
    tile("#volumes", "Volumes", volumes, volumes.value && count(volumes.value.length), stored),
    tile("#mounts", "Mounts", status, led && count(led.sessions), "open sessions"),
  );
}
