// The console's actions: for each a button, and what its dialog says and asks.

import { actionButton } from "./dialog.js";
import { h, name } from "./dom.js";
import { read } from "./feeds.js";
import { bytes, count, time } from "./format.js";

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
      "environment. You can close this page meanwhile.",
    fixed: { volume: volume.name },
    fields: [field],
    submit: "Start backup",
  }));
}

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
