// The backups in the cluster's targets: the list of all volumes that have some, one volume's own, and a held standby.

import { obstacleNote } from "./dialog.js";
import { h, name } from "./dom.js";
import { read } from "./feeds.js";
import { ago, bytes, duration, plural, sentence, time } from "./format.js";
import * as forms from "./forms.js";
import { isRestored, restoresPanel } from "./jobs.js";
import { linkTo } from "./route.js";
import { badge, compare, empty, filterBox, listing, names, numbers, panel } from "./widgets.js";

const ACCESS =
  "The console reads a target from its own host. It needs the same directory, key file and AWS_ variables as the " +
  "metadata servers. If it runs as root, an NFS export needs no_root_squash for this host. It keeps trying.";
const INTERRUPTED =
  "It was interrupted, or runs outside this console. If it was interrupted, restore again under the same name. That " +
  "deletes the incomplete volume and starts over.";
const NO_TARGET = "The console shows the backups in the cluster's targets, and there is none. Define one with ";

const define = () => h("code", {}, "holdfast admin schedule target set NAME URL");
const taken = (date) => [time(Date.parse(date)), " ", h("span.muted", {}, `(${ago(date)})`)];
const link = (volume) => h("a", { href: linkTo("volumes", { name: volume }) }, name(volume));
const callout = (tone, title, ...content) => h(`div.callout.${tone}`, {}, h("h3", {}, title), content);

/** What sets a backup's volume apart from the live one of its name. */
function origin({ state, volume_id: id }) {
  if (state === "live") return null;
  const tag = state === "deleted" ? badge("warn", "volume deleted") : badge("plain", "other cluster");
  return [tag, " ", h("span.muted", {}, `id\u00a0${id}`)];
}

/** Why a list may lack backups. */
function troubles({ targets, unfinished }) {
  const unreadable = ({ name: target, error, listed_seconds: age }) =>
    callout(
      "bad",
      `Cannot read the target ${name(target)}`,
      h("p", {}, sentence(error)),
      h("p.muted", {}, age !== null && `Its backups are shown as they were ${duration(age)} ago. `, ACCESS),
    );
  const damaged = ({ name: target, damaged: number }) =>
    callout(
      "warn",
      `The target ${name(target)} has ${plural(number, "damaged backup")}`,
      h("p", {}, "Those are not listed, and may be the newest. See ", h("code", {}, "holdfast backup verify"), "."),
    );
  const interrupted = (volume) =>
    callout(
      "warn",
      `The restore as ${name(volume)} has not finished`,
      h("p", {}, INTERRUPTED),
    );
  return [
    targets.filter(({ error }) => error !== null).map(unreadable),
    targets.filter((target) => target.damaged > 0).map(damaged),
    unfinished.filter((volume) => !isRestored(volume)).map(interrupted),
  ];
}

/** A list, or why it is empty, and then the targets that it covers. */
function covering({ targets }, rows, list) {
  if (targets.length === 0) return empty([NO_TARGET, define(), "."]);
  const condition = ({ listed_seconds: age, error, has_repository }) => {
    if (age === null) return error === null ? "reading…" : "unreadable";
    return has_repository ? `read ${duration(age)} ago` : "this host finds no repository there";
  };
  const state = (target) => `${name(target.name)} (${condition(target)})`;
  const unread = targets.filter((target) => target.listed_seconds === null);
  const why = unread.some(({ error }) => error === null) ? "Reading the targets…" : "No backups are known.";
  return [
    h("div", {}, rows.length === 0 && unread.length > 0 ? empty(why) : list),
    h("p.note", {}, `Targets: ${targets.map(state).join(", ")}. `, "To see another repository: ", define()),
  ];
}

export function backupsView() {
  const notes = (volume) => [volume.held.length > 0 && badge("warn", "held"), origin(volume)];
  const open = (volume) => h("a.button", { href: linkTo("volumes", { name: volume.name }) }, "Show backups");
  const columns = [
    { ...names("Volume", (volume) => volume.name), cell: (volume) => link(volume.name) },
    names("Target", (volume) => volume.target),
    numbers("Backups", (volume) => volume.count),
    { title: "Newest", key: (volume) => volume.newest_at, cell: (volume) => taken(volume.newest_at) },
    numbers("Size", (volume) => volume.newest_bytes, bytes),
    { title: "Note", wide: true, cell: notes },
    { title: "Actions", actions: true, cell: open },
  ];
  const body = (report) => {
    const rows = report.volumes.toSorted((a, b) => compare(a.name, b.name));
    const list = listing("backups", columns, rows, (volume) => `${volume.name} ${volume.target} ${volume.state}`);
    return [h("div", {}, troubles(report)), covering(report, rows, list)];
  };
  return [panel("backups", "Backups", read("backups"), body, filterBox("Filter volumes")), restoresPanel()];
}

/** The backups of all volumes that have or had a name. */
export function backupsPanel(wanted) {
  const notes = ({ backup, of }) => [
    backup.held && badge("warn", "held"),
    backup.partial && badge("warn", "partial"),
    badge("plain", backup.owner === "schedule" ? "scheduled" : "manual"),
    origin(of),
    backup.owner !== "schedule" && backup.snapshot !== null && ` of snapshot ${name(backup.snapshot)}`,
  ];
  const restore = ({ backup, of }) => forms.restoreButton(wanted, of, backup);
  const columns = [
    { title: "Taken", key: ({ backup }) => backup.taken_at, cell: ({ backup }) => taken(backup.taken_at) },
    names("Target", ({ of }) => of.target),
    numbers("Size", ({ backup }) => backup.bytes, bytes),
    numbers("Inodes", ({ backup }) => backup.inodes),
    { title: "Id", cell: ({ backup }) => h("code", {}, backup.id) },
    { title: "Note", wide: true, cell: notes },
    { title: "Actions", actions: true, cell: restore },
  ];
  const held = (of) =>
    callout(
      "warn.held",
      [`A backup in ${name(of.target)} is held `, origin(of)],
      h("p", {}, `${sentence(of.held_sides)}.`),
      h("p.muted", {}, "No rule prunes it until you decide. To compare, or to keep its files, first restore it."),
      h("div.controls", {}, forms.acceptBackupButton(wanted, of)),
    );
  const body = (report) => {
    const rows = report.volumes.flatMap((of) => of.backups.map((backup) => ({ backup, of })));
    rows.sort((a, b) => compare(b.backup.taken_at, a.backup.taken_at));
    return [
      h("div", {}, troubles(report), report.volumes.filter((of) => of.held.length > 0).map(held)),
      covering(report, rows, listing("backups", columns, rows, () => "", "backups-")),
      rows.length > 0 && obstacleNote("restore-backup"),
    ];
  };
  return panel("backups", "Backups", read(`backups?${new URLSearchParams({ volume: wanted })}`), body);
}

/** The decision that a held standby waits for. */
export function heldStandby(volume) {
  return callout(
    "warn.held",
    "This standby is held",
    h("p", {}, `${sentence(volume.standby_held_sides)}.`),
    h(
      "p.muted",
      {},
      "It stays as it is until you decide. To keep its files and still follow, first clone its snapshot below ",
      "(not the inventory). To compare, restore the newest backup of ",
      link(volume.standby.source),
      ".",
    ),
    h("div.controls", {}, forms.promoteButton(volume), forms.acceptStandbyButton(volume)),
  );
}
