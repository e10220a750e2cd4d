// The list of volumes, the page of one volume, and the list of snapshots.

import { backupsPanel, heldStandby } from "./backups.js";
import { isOffered, obstacleNote } from "./dialog.js";
import { h, name } from "./dom.js";
import { read } from "./feeds.js";
import { UNKNOWN, ago, byteRate, bytes, count, duration, rate, time } from "./format.js";
import * as forms from "./forms.js";
import { finding } from "./health.js";
import { isBackingUp, jobsPanel } from "./jobs.js";
import { linkTo, setting } from "./route.js";
import { badge, bar, compare, empty, filterBox, listing, names, numbers, panel, table } from "./widgets.js";

/** From the best to the worst. */
const HEALTH_TONES = { healthy: "good", warning: "warn", degraded: "warn", unavailable: "bad" };
const TASK_TONES = { waiting: "good", running: "busy", overdue: "warn", held: "warn", partial: "warn", failed: "bad" };
const STANDBY_TONES = { following: "good", starting: "busy", behind: "warn", held: "warn", failed: "bad", stopped: "bad" };

const muted = (text) => h("span.muted", {}, text);
const link = (volume, text = name(volume)) => h("a", { href: linkTo("volumes", { name: volume }) }, text);
const since = (date) => h("span", { title: time(Date.parse(date)) }, ago(date));
const health = (volume) => badge(HEALTH_TONES[volume.health], volume.health);

function replicas({ replicas_in_sync: present, replicas_wanted: wanted }) {
  const text = `${present} of ${wanted}`;
  return present === wanted ? text : badge(present * 2 > wanted ? "warn" : "bad", text);
}

function limit(used, most, format) {
  if (most === null) return muted("none");
  return used === null ? format(most) : [bar(used, most), ` of ${format(most)}`];
}

/** The rate limits that are set, as text. */
function rateLimits({ rates }) {
  const all = [
    ["writes", rates?.write_rate, byteRate],
    ["reads", rates?.read_rate, byteRate],
    ["requests", rates?.request_rate, rate],
    ["changes", rates?.change_rate, rate],
  ];
  return all.filter(([, most]) => most).map(([what, most, format]) => `${what} ${format(most)}`);
}

function rateLines(volume) {
  // The console's credential may not read the labels that hold them.
  if (volume.rates === null) return muted("unknown");
  const lines = rateLimits(volume).map((text) => h("div", {}, text));
  return lines.length === 0 ? muted("none") : lines;
}

function lastBackup(volume) {
  if (isBackingUp(volume.name)) return badge("busy", "running");
  if (volume.last_backup_at !== null) return since(volume.last_backup_at);
  return muted(volume.is_last_backup_known ? "none" : "unknown");
}

/** A volume's tasks. A run reports an error for a held or a partial backup too, although it has stored its own. */
const tasks = ({ schedule, is_backup_held, is_backup_partial }) =>
  schedule.map((task) => {
    if (task.task !== "backup") return task;
    if (is_backup_held) return { ...task, state: "held", error: "at its last run" };
    return is_backup_partial ? { ...task, state: "partial" } : task;
  });

function schedules(volume) {
  const breakable = (rules) => rules.split(/(?<=,)/).map((part) => [part, h("wbr")]);
  const line = ({ task, rules, state }) =>
    h("div", {}, muted(`${task}s `), breakable(rules), " ", state !== "waiting" && badge(TASK_TONES[state], state));
  return volume.schedule.length === 0 ? muted("none") : tasks(volume).map(line);
}

function lag({ standby }) {
  if (standby === null) return muted(UNKNOWN);
  const state = badge(STANDBY_TONES[standby.state] ?? "plain", standby.state);
  return [duration(standby.lag_seconds), standby.state !== "following" && [" ", state]];
}

const mounts = ({ name: volume, sessions }) =>
  sessions ? h("a", { href: linkTo("mounts", { volume }) }, count(sessions)) : count(sessions);

export const volumesView = () => (setting("name") === "" ? allVolumes() : oneVolume(setting("name")));

function allVolumes() {
  const byName = (a, b) => compare(a.name, b.name);
  const share = ({ bytes_used: used, bytes_limit: most }) => (most === null ? null : used / Math.max(most, 1));
  const columns = [
    { ...names("Volume", (volume) => volume.name), cell: (volume) => link(volume.name) },
    { title: "Health", key: (volume) => Object.keys(HEALTH_TONES).indexOf(volume.health), cell: health },
    { title: "Replicas", key: (volume) => volume.replicas_in_sync, cell: replicas },
    numbers("Used", (volume) => volume.bytes_used, bytes),
    { title: "Size limit", key: share, cell: (volume) => limit(volume.bytes_used, volume.bytes_limit, bytes) },
    { title: "Rate limits", key: (volume) => rateLimits(volume).length, cell: rateLines },
    { ...numbers("Mounts", (volume) => volume.sessions), cell: mounts },
    numbers("Snapshots", (volume) => volume.snapshots),
    { title: "Schedules", wide: true, key: (volume) => volume.schedule.length, cell: schedules },
    { title: "Last backup", key: (volume) => volume.last_backup_at ?? "", cell: lastBackup },
    { title: "Standby lag", key: (volume) => volume.standby?.lag_seconds, cell: lag },
  ];
  const body = ({ volumes }) => [
    listing("volumes", columns, volumes.toSorted(byName), (volume) => volume.name),
    obstacleNote("create-volume"),
  ];
  const controls = h("div.controls", {}, filterBox("Filter volumes"), forms.createVolumeButton());
  return [panel("volumes", "Volumes", read("protection"), body, controls), deletedPanel()];
}

function deletedPanel() {
  const columns = [
    { ...names("Volume", (volume) => volume.name), cell: (volume) => link(volume.name) },
    numbers("Id", (volume) => volume.id, String),
    numbers("Used", (volume) => volume.bytes_used, bytes),
    { title: "Deleted", cell: (volume) => time(Date.parse(volume.deleted_at)) },
    numbers("Purged in", (volume) => volume.seconds_left, duration),
  ];
  const body = (volumes) => listing("deleted volumes", columns, volumes, (volume) => volume.name);
  return panel("deleted", "Deleted volumes", read("deleted"), body);
}

function oneVolume(wanted) {
  const feed = read("protection");
  const title = [h("a", { href: "#volumes" }, "Volumes"), muted(" / "), name(wanted)];
  const volume = feed.value?.volumes.find((volume) => volume.name === wanted);
  const backups = backupsPanel(wanted);
  if (!volume) {
    const missing = "There is no volume of this name. If one had it, its backups are listed below.";
    return [panel("volume", title, feed, () => empty(missing)), backups, jobsPanel(wanted)];
  }
  const buttons = h(
    "div.controls",
    {},
    forms.resizeButton(volume),
    forms.takeSnapshotButton(volume),
    forms.backUpButton(volume, isOffered("back-up")),
  );
  const isNotDecidedHere = ({ code }) => code !== "standby_held";
  const body = ({ findings }) => [
    facts(volume),
    volume.standby_held_sides !== null && heldStandby(volume),
    h(
      "ul.findings",
      {},
      volume.findings.map((at) => findings[at]).filter(isNotDecidedHere).map(finding),
    ),
    obstacleNote("resize-volume", "take-snapshot", "back-up"),
  ];
  return [
    panel("volume", title, feed, body, buttons),
    panel("schedules", "Schedules", feed, () => scheduleTable(tasks(volume)), forms.scheduleButton(volume)),
    backups,
    snapshotsPanel(wanted),
    jobsPanel(wanted),
  ];
}

function facts(volume) {
  const { bytes_used, bytes_limit, inodes_used, inodes_limit, standby } = volume;
  const fact = (title, value, note = null) =>
    h("div", {}, h("dt", {}, title), h("dd", {}, value), h("dd.muted", {}, note));
  const at = (date) => date && time(Date.parse(date));
  const share = (used, most, format) => (most === null ? "no limit" : limit(used, most, format));
  const source = standby && `follows ${name(standby.source)} at ${name(standby.target)}`;
  const newest = volume.last_snapshot_at && `newest ${ago(volume.last_snapshot_at)}`;
  const burst = rateLimits(volume).length > 0 && `burst ${count(volume.rates.burst_seconds)} s`;
  return h(
    "dl.facts",
    {},
    fact("Health", health(volume)),
    fact("Replicas", replicas(volume), "in sync"),
    fact("Used", bytes(bytes_used), share(bytes_used, bytes_limit, bytes)),
    fact("Inodes", count(inodes_used), share(inodes_used, inodes_limit, count)),
    fact("Snapshots", count(volume.snapshots), newest),
    fact("Last backup", lastBackup(volume), at(volume.last_backup_at)),
    fact("Standby lag", lag(volume), source ?? "not a standby"),
    fact("Mounts", mounts(volume), h("a", { href: linkTo("holders", { volume: volume.name }) }, "Show locks")),
    fact("Pool", name(volume.pool ?? "default")),
    fact("Rate limits", rateLines(volume), burst),
  );
}

function scheduleTable(rows) {
  if (rows.length === 0) return empty("No snapshots or backups are scheduled.");
  const columns = [
    { title: "Task", cell: ({ task }) => `${task}s` },
    { title: "Rules", wide: true, cell: ({ rules }) => rules },
    { title: "Target", wide: true, cell: ({ target }) => target ?? UNKNOWN },
    { title: "Last success", cell: ({ last_success_at: at }) => (at === null ? muted("never") : since(at)) },
    { title: "Next in", cell: (task) => duration(task.next_in_seconds) },
    { title: "State", wide: true, cell: ({ state, error }) => [badge(TASK_TONES[state], state), " ", error] },
  ];
  return table("schedules", columns, rows);
}

export const snapshotsView = () => [snapshotsPanel(null)];

/** The snapshots of one volume, or of all. */
function snapshotsPanel(only) {
  const volume = (snapshot) => snapshot.source ?? snapshot.volume;
  const notes = ({ scheduled, volume_deleted, lacks_writes_of }) => [
    scheduled && badge("plain", "scheduled"),
    volume_deleted && badge("warn", "volume deleted"),
    lacks_writes_of && ` lacks the unflushed writes of ${lacks_writes_of}`,
  ];
  const columns = [
    only === null && { ...names("Volume", volume), cell: (one) => (one.source ? link(one.source) : name(one.volume)) },
    names("Snapshot", (snapshot) => snapshot.name),
    { title: "Taken", key: (snapshot) => snapshot.created_at, cell: (one) => time(Date.parse(one.created_at)) },
    numbers("Size", (snapshot) => snapshot.bytes_used, bytes),
    numbers("Inodes", (snapshot) => snapshot.inodes_used),
    { title: "Note", wide: true, cell: notes },
    { title: "Actions", actions: true, cell: (one) => [forms.cloneButton(one), forms.deleteSnapshotButton(one)] },
  ].filter(Boolean);
  const where = ["Take a snapshot on the page of its ", h("a", { href: "#volumes" }, "volume"), "."];
  const body = (all) => {
    const rows = all.filter((snapshot) => only === null || snapshot.source === only).toReversed();
    return [
      listing("snapshots", columns, rows, (snapshot) => `${volume(snapshot)}@${snapshot.name}`),
      only === null && (obstacleNote("clone-snapshot", "delete-snapshot") || h("p.note", {}, where)),
    ];
  };
  return panel("snapshots", "Snapshots", read("snapshots"), body, filterBox("Filter snapshots"));
}
