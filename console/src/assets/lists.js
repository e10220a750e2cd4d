// The views that list mounts, the holders of a path, and events.

import { h, name } from "./dom.js";
import { read } from "./feeds.js";
import { UNKNOWN, duration, time } from "./format.js";
import { SEVERITY_TONES } from "./health.js";
import { jobsPanel } from "./jobs.js";
import { linkTo, setting } from "./route.js";
import { badge, empty, filterBox, listing, names, numbers, panel, table } from "./widgets.js";

const SESSION_TONES = { alone: "good", shared: "good", attaching: "busy", silent: "warn", ending: "bad" };

function sessionState(session) {
  const detail = session.silent_seconds === null ? session.reason : `for ${duration(session.silent_seconds)}`;
  return [badge(SESSION_TONES[session.state] ?? "plain", session.state), detail && ` ${detail}`];
}

export function mountsView() {
  const instance = (session) => session.instance && `${name(session.instance)}, generation ${session.generation}`;
  const columns = [
    { title: "Session", key: (session) => session.id, cell: (session) => session.id },
    names("Volume", (session) => session.volume),
    names("Host", ({ host, host_address: address }) => (address ? `${host} (${address})` : host)),
    names("Mount point", (session) => session.mount_point),
    names("Instance", instance),
    numbers("Process", (session) => session.pid, String),
    numbers("Open for", (session) => session.open_seconds, duration),
    { title: "State", key: (session) => session.state, cell: sessionState },
  ];
  const text = ({ id, volume, host, host_address, mount_point, instance, state }) =>
    [id, volume, host, host_address, mount_point, instance, state].join(" ");
  const only = setting("volume");
  const body = (all) => listing("mounts", columns, only ? all.filter(({ volume }) => volume === only) : all, text);
  const controls = h(
    "div.controls",
    {},
    only && h("a", { href: "#mounts" }, "All volumes"),
    filterBox("Filter mounts"),
  );
  return [panel("mounts", only ? `Mounts of ${name(only)}` : "Mounts", read("mounts"), body, controls)];
}

export function holdersView() {
  const [volume, path] = [setting("volume"), setting("path")];
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = linkTo("holders", Object.fromEntries(new FormData(event.currentTarget)));
  };
  const field = (title, key, more) =>
    h(
      "label",
      {},
      title,
      h("input", { name: key, value: setting(key), autocomplete: "off", spellcheck: false, ...more }),
    );
  const known = (read("volumes").value ?? []).map((volume) => h("option", { value: volume.name }));
  const help =
    "Without a path, this lists the volume's locks. Without a volume, the path is on a mount of the console's host.";
  const form = h(
    "section.panel",
    {},
    h("div.panel-head", {}, h("h2", {}, "Who holds or waits for a path")),
    h(
      "form",
      { onsubmit },
      field("Volume", "volume", { list: "volume-names" }),
      field("Path", "path", { placeholder: "/directory/file" }),
      h("button", {}, "Look up"),
      h("datalist", { id: "volume-names" }, known),
    ),
    h("p.note", {}, help),
  );
  if (!volume && !path) return [form];

  const session = (value) => (holder) => (holder.session ? value(holder.session) : "");
  const columns = [
    { title: "Role", cell: (holder) => (holder.waits ? badge("warn", "waits") : badge("busy", "holds")) },
    { title: "What", wide: true, cell: (holder) => holder.text },
    numbers(
      "Inode",
      (holder) => holder.inode,
      (inode) => (inode === 0 ? "all" : inode),
    ),
    numbers("Session", (holder) => holder.session_id, String),
    names(
      "Host",
      session(({ host }) => host),
    ),
    names(
      "Mount point",
      session(({ mount_point }) => mount_point),
    ),
    { title: "State", cell: (holder) => (holder.session ? sessionState(holder.session) : badge("plain", "ended")) },
    numbers("Held for", (holder) => holder.held_seconds, duration),
    numbers("Free if silent", (holder) => holder.seconds_left, duration),
  ];
  const text = (holder) =>
    [holder.waits ? "waits" : "holds", holder.text, holder.session?.host, holder.session?.mount_point].join(" ");
  const nobody = path ? "No session has it open, cached or locked." : "There are no locks.";
  const body = ({ notes, holders }) => [
    holders.length === 0 ? empty(nobody) : listing("holders", columns, holders, text),
    notes.map((note) => h("p.note", {}, note)),
  ];
  const title = !path ? `Locks in ${name(volume)}` : volume ? `${name(volume)}:${path}` : path;
  const feed = read(`holders?${new URLSearchParams({ volume, path })}`);
  return [form, panel("holders", title, feed, body, filterBox("Filter holders"))];
}

const eventBadge = ({ phase, severity, code }) =>
  phase === "ended" ? badge("good", `${code} ended`) : badge(SEVERITY_TONES[severity] ?? "plain", code);

const EVENT_COLUMNS = [
  { title: "Time", key: (event) => event.time, cell: (event) => time(Date.parse(event.time)) },
  { title: "Event", key: (event) => event.code, cell: eventBadge },
  { title: "What happened", wide: true, cell: (event) => event.message },
  { title: "Cause", wide: true, cell: (event) => event.cause || UNKNOWN },
  { title: "Actor", key: (event) => event.actor, cell: (event) => event.actor },
];

export function eventsView() {
  const text = ({ code, subject, message, cause, actor }) => [code, subject, message, cause, actor].join(" ");
  const body = (events) => listing("events", EVENT_COLUMNS, events.toReversed(), text);
  return [panel("events", "Events", read("events"), body, filterBox("Filter events")), jobsPanel()];
}

export function briefEventsPanel() {
  const body = (events) =>
    events.length === 0 ? empty("There are no events.") : table("events", EVENT_COLUMNS, events.toReversed());
  return panel("events", "Latest events", read("latest-events"), body, h("a", { href: "#events" }, "All events"));
}
