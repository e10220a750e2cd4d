// The console's actions: for each a button, and what its dialog says and asks.

import { actionButton } from "./dialog.js";
import { h, name } from "./dom.js";
import { read } from "./feeds.js";
import { ago, bytes, count, sentence, time } from "./format.js";

const NAME = { title: "Name", key: "name", required: "" };

export const createVolumeButton = () =>
  actionButton("create-volume", "Create volume", () => ({
    title: "Create a volume",
    note: "It takes space only as files are written to it.",
    fields: [
      NAME,
      { title: "Size limit", key: "bytes", placeholder: "none", hint: "Such as 20 GiB." },
      {
        title: "Replicas",
        key: "replicas",
        inputmode: "numeric",
        placeholder: "the cluster's number",
        hint: "Copies of its data. This cannot change later.",
      },
      { title: "Pool", key: "pool", placeholder: "default", hint: "Its storage pool. This cannot change later." },
    ],
    submit: "Create",
  }));

export function resizeButton(volume) {
  const hint = (example, format, used, most) =>
    `Such as ${example}, or none. Now: ${most === null ? "none" : format(most)}, with ${format(used)} in use.`;
  return actionButton("resize-volume", "Resize", () => ({
    title: `Resize ${name(volume.name)}`,
    note: "The new limits take effect within a second, while the volume stays mounted.",
    fixed: { volume: volume.name },
    fields: [
      {
        title: "Size limit",
        key: "bytes",
        placeholder: "unchanged",
        hint: hint("20 GiB", bytes, volume.bytes_used, volume.bytes_limit),
      },
      {
        title: "Inode limit",
        key: "inodes",
        placeholder: "unchanged",
        pattern: String.raw`\s*(\d+|none)\s*`,
        hint: hint("100000", count, volume.inodes_used, volume.inodes_limit),
      },
    ],
    submit: "Resize",
  }));
}

/** The local time, as in 2026-01-31-093000. */
function timeAsName() {
  const local = new Date(Date.now() - new Date().getTimezoneOffset() * 60_000);
  return local.toISOString().slice(0, 19).replace("T", "-").replaceAll(":", "");
}

export const takeSnapshotButton = (volume) =>
  actionButton("take-snapshot", "Take snapshot", () => ({
    title: `Take a snapshot of ${name(volume.name)}`,
    note: "It holds every write that has returned, on all hosts, and copies no data.",
    fixed: { volume: volume.name },
    fields: [{ ...NAME, value: timeAsName() }],
    submit: "Take snapshot",
  }));

export function backUpButton(volume, mayListTargets) {
  // Read with the page, so that the dialog opens with a target filled in.
  const targets = () => Object.entries((mayListTargets && read("targets").value) || {});
  const names = targets().map(([target]) => target);
  const scheduled = volume.schedule.find(({ task }) => task === "backup")?.target;
  const field = {
    title: "To",
    key: "to",
    required: "",
    value: scheduled ?? names.find((target) => target === "default") ?? names[0] ?? "",
    hint: "A backup target's name, an absolute directory, or s3://BUCKET/PREFIX.",
    choices: () => targets().map(([target, { url }]) => h("option", { value: target }, url)),
  };
  return actionButton("back-up", "Back up", () => ({
    title: `Back up ${name(volume.name)}`,
    note:
      "The console process makes the backup on its own host, with the S3 keys and the encryption key of its " +
      "environment. You can close this page meanwhile. The console lists and restores only the backups in targets.",
    fixed: { volume: volume.name },
    fields: [field],
    submit: "Start backup",
  }));
}

export function scheduleButton(volume) {
  // The dialog may open before the targets are known.
  const targets = () => Object.keys(read("targets").value ?? {});
  const [snapshots, backups] = ["snapshot", "backup"].map((kind) => volume.schedule.find(({ task }) => task === kind));
  const old = { snapshots: snapshots?.rules ?? "", backups: backups?.rules ?? "", to: backups?.target };
  const rules = (title, key, hint) => ({ title, key, hint, value: old[key], placeholder: "none" });
  const target = {
    title: "Target of the backups",
    key: "to",
    options: () => [...new Set([...(backups ? [old.to] : []), ...targets()])],
    value: old.to ?? "default",
    hint: "An administrator defines targets with: holdfast admin schedule target set NAME URL",
  };
  // What is left as it was is not sent, so that it does not undo a change that was made elsewhere meanwhile.
  const toSend = ({ snapshots, backups, to, ...rest }) => ({
    ...rest,
    ...(snapshots !== old.snapshots && { snapshots }),
    ...(backups !== old.backups && { backups }),
    ...(backups.trim() !== "" && to !== old.to && { to }),
  });
  return actionButton("set-schedule", "Edit", () => ({
    title: `Schedules of ${name(volume.name)}`,
    note:
      "A rule says how often, and how many to keep; the cluster deletes the older ones. New rules run at once. " +
      "An empty field ends that schedule, and keeps what it has made until you enter rules again.",
    fixed: { volume: volume.name },
    fields: [
      rules("Snapshots", "snapshots", "Such as hourly=24,daily=7,weekly=4 or 15min=8."),
      rules("Backups", "backups", "Such as daily=7,weekly=4, or a time as for cron: 30 2 * * * Europe/Berlin=7."),
      target,
    ],
    toSend,
    submit: "Save",
  }));
}

export const restoreButton = (volume, of, backup) =>
  actionButton("restore-backup", "Restore", () => ({
    title: `Restore ${name(of.name)} as a new volume`,
    note:
      `The backup was taken at ${time(Date.parse(backup.taken_at))}, ${ago(backup.taken_at)}, and has ` +
      `${bytes(backup.bytes)}. No volume is overwritten, and the new one appears once it is complete. ` +
      "You can close this page meanwhile, but not stop the console.",
    fixed: { volume, target: of.target, backup: backup.id },
    fields: [
      { ...NAME, title: "Name of the new volume", value: of.free_name },
      { title: "Replicas", key: "replicas", inputmode: "numeric", placeholder: "as it had" },
      { title: "Pool", key: "pool", placeholder: "as it had, or else the default" },
      {
        title: "Salvage",
        key: "salvage",
        type: "checkbox",
        hint: [
          "Leave holes where data is damaged, instead of failing.",
          backup.partial && " This backup is partial, so it needs this.",
        ],
      },
    ],
    submit: "Restore",
  }));

/** Several volumes may have had one name. */
const ORIGINS = { live: "this cluster's volume", deleted: "a deleted volume", foreign: "another cluster's volume" };

export const acceptBackupButton = (volume, { target, volume_id, state, held, held_sides }) =>
  actionButton("accept-backup", "Accept the loss", () => ({
    title: `Give up what ${name(volume)} has lost`,
    note:
      `These are the backups of ${ORIGINS[state]}, with the id ${volume_id}, in the target ${name(target)}. ` +
      `${sentence(held_sides)}. The held backups then expire by the usual rules, and standbys go on to the newest ` +
      "backup. This cannot be undone.",
    fixed: { volume, target, volume_id, seen: held.join() },
    confirm: volume,
    submit: "Accept the loss",
  }));

const heldPoint = (volume) => ({ volume: volume.name, seen: volume.standby.backup });

export const acceptStandbyButton = (volume) =>
  actionButton("accept-standby", "Follow again", () => ({
    title: `Let ${name(volume.name)} follow its source again`,
    note:
      `${sentence(volume.standby_held_sides)}. The standby gives up its present files for those of the newest ` +
      "backup. This cannot be undone.",
    fixed: heldPoint(volume),
    confirm: volume.name,
    submit: "Give up its files",
  }));

// The console process answers the first request with the command's warnings, and asks for the name.
export const promoteButton = (volume) =>
  actionButton("promote-standby", "Promote", () => ({
    title: `Promote ${name(volume.name)}`,
    note:
      "It keeps its present files, stops following and becomes writable. This does not stop the writers at the other " +
      "site. The console first looks for what the standby lacks, and then asks you to confirm.",
    fixed: heldPoint(volume),
    submit: "Promote",
  }));

const fullName = (snapshot) => `${name(snapshot.volume)}@${snapshot.name}`;
const which = (snapshot) => ({ volume: snapshot.volume, snapshot: snapshot.name });

export const cloneButton = (snapshot) =>
  actionButton("clone-snapshot", "Clone", () => ({
    title: `Clone ${fullName(snapshot)}`,
    note: "This creates a writable volume with the snapshot's contents, and copies no data.",
    fixed: which(snapshot),
    fields: [{ ...NAME, title: "Name of the new volume" }],
    submit: "Clone",
  }));

export const deleteSnapshotButton = (snapshot) =>
  actionButton("delete-snapshot", "Delete", () => ({
    title: `Delete ${fullName(snapshot)}`,
    note: `Taken at ${time(Date.parse(snapshot.created_at))}. Deleting it cannot be undone. Its clones stay.`,
    fixed: which(snapshot),
    confirm: snapshot.name,
    submit: "Delete snapshot",
  }));

export const drainButton = (node) =>
  actionButton("drain-node", "Drain", () => ({
    title: `Drain storage node ${node.id}`,
    note: `This moves all data off ${node.address}, while the volumes stay in use. The node can then be stopped.`,
    fixed: { node: node.id },
    confirm: `storage-${node.id}`,
    submit: "Drain node",
  }));

export const undrainButton = (node) =>
  actionButton("undrain-node", "Put back", () => ({
    title: `Put storage node ${node.id} back into use`,
    note: `This moves a share of the data back to ${node.address}.`,
    fixed: { node: node.id },
    submit: "Put back",
  }));
