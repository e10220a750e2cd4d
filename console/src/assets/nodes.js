// The tables of metadata servers, storage nodes and disks.

import { obstacleNote } from "./dialog.js";
import { h, name } from "./dom.js";
import { UNKNOWN, bytes, count } from "./format.js";
import { drainButton, undrainButton } from "./forms.js";
import { badge, bar, empty, filterBox, listing, panel, table } from "./widgets.js";

/** The overview lists this many storage nodes, those that need attention first. */
const BRIEF_ROWS = 8;

const state = (text) => badge({ up: "good", slow: "warn" }[text] ?? "bad", text);
const sum = (node, value) => node.disks.reduce((total, disk) => total + value(disk), 0);
const used = (disk) => disk.capacity - disk.free;
const troubles = (node) => node.disks.filter((disk) => disk.state !== "up");
const needsAttention = (node) => node.state !== "up" || node.place !== "in" || troubles(node).length > 0;

const isDrained = (node) => node.place === "draining" && node.leaving_of === 0;
const place = (node) => (isDrained(node) ? badge("plain", "drained") : badge("busy", node.place));
/** A node that is being removed has none. */
const nodeAction = (node) => ({ in: drainButton, draining: undrainButton })[node.place]?.(node);

const nodeState = (node) => [
  state(node.state),
  node.place !== "in" && place(node),
  node.state === "up" &&
    troubles(node).map((disk) => badge(disk.state === "slow" ? "warn" : "bad", `disk ${disk.id} ${disk.state}`)),
];

/** The leader does not know the free space of a node that it has not heard from. */
const isMeasured = (node, disk) => node.state === "up" && disk.state !== "failed" && disk.free !== null;
const usage = (node) => {
  const disks = { disks: node.disks.filter((disk) => isMeasured(node, disk)) };
  return disks.disks.length > 0
    ? bar(
        sum(disks, used),
        sum(disks, (disk) => disk.capacity),
      )
    : UNKNOWN;
};

const NODE = { title: "Node", cell: (node) => node.id, key: (node) => node.id };
/** Only the hosts that `holdfast host` has set up have names. */
const host = (server) => (server.host ? name(server.host) : server.address);
const BRIEF_HOST = { title: "Host", cell: (server) => h("span", { title: server.address }, host(server)) };
const HOST = {
  title: "Host",
  cell: (server) => [host(server), server.host && h("div.muted", {}, server.address)],
  key: host,
};
const pools = (node) => [...new Set(node.disks.map((disk) => name(disk.pool)))];
const POOL = { title: "Pool", cell: (node) => pools(node).join(", ") || UNKNOWN, key: (node) => pools(node).join() };
const STATE = { title: "State", cell: nodeState, key: (node) => node.state };
const USED = { title: "Used", cell: usage };
const groups = (title, field) => ({
  title,
  numeric: true,
  cell: (node) => count(node[field]),
  key: (node) => node[field],
});

/** Whether a status came from the leader, which alone knows the sessions. */
export const hasLeader = (status) => status.sessions !== null;

/** Calls `body` with the storage nodes, which only the leader knows. */
const withStorage = (body) => (status) =>
  hasLeader(status) ? body(status.storage) : empty("Unknown: no metadata leader answers.");

export function briefNodesPanel(status) {
  const body = (nodes) => {
    if (nodes.length === 0) return empty("No storage node has joined yet.");
    const first = [...nodes.filter(needsAttention), ...nodes.filter((node) => !needsAttention(node))];
    const columns = [NODE, BRIEF_HOST, POOL, STATE, groups("In sync", "in_sync_of"), USED];
    return [
      table("storage nodes", columns, first.slice(0, BRIEF_ROWS)),
      nodes.length > BRIEF_ROWS && h("p.note", {}, `${count(nodes.length - BRIEF_ROWS)} more are not shown.`),
    ];
  };
  return panel(
    "storage",
    "Storage nodes",
    status,
    withStorage(body),
    h("a", { href: "#nodes" }, "All nodes and disks"),
  );
}

export function nodesView(status) {
  const labels = (node) => node.labels.map((label) => label.join("=")).join(", ");
  const storage = [
    NODE,
    HOST,
    POOL,
    STATE,
    { title: "Labels", cell: (node) => labels(node) || UNKNOWN, key: labels },
    groups("Primary of", "primary_of"),
    groups("In sync", "in_sync_of"),
    groups("Catching up", "syncing_of"),
    groups("Moving off", "leaving_of"),
    {
      title: "Disks",
      cell: (node) =>
        h(
          "ul.disks",
          {},
          node.disks.map((disk) => diskLine(node, disk)),
        ),
    },
    { title: "Actions", actions: true, cell: nodeAction },
  ];
  const text = (node) => {
    const disks = node.disks.flatMap((disk) => [disk.pool, disk.state]);
    return [node.id, node.host, node.address, node.state, node.place, labels(node), ...disks].join(" ");
  };
  const role = (server) => (server.leads.length > 0 ? `leads shard ${server.leads.join(" and ")}` : "follower");
  const metadata = [
    { title: "Server", cell: (server) => server.id },
    HOST,
    {
      title: "State",
      cell: (server) => [state(server.state), server.place !== "voter" && badge("busy", server.place)],
    },
    { title: "Role", cell: (server) => (server.state === "up" ? role(server) : UNKNOWN) },
    { title: "Process", numeric: true, cell: (server) => server.pid ?? UNKNOWN },
  ];
  const nodes = withStorage((nodes) => [listing("storage nodes", storage, nodes, text), obstacleNote("drain-node")]);
  const servers = (status) => [
    table("metadata servers", metadata, status.metadata),
    h("p.note", {}, `Version: ${status.version ?? "unknown"}`),
  ];
  return [
    panel("metadata", "Metadata servers", status, servers),
    panel("storage", "Storage nodes", status, nodes, filterBox("Filter nodes")),
    directoriesPanel(status),
  ];
}

function directoriesPanel(status) {
  const encryption = (directory) => [
    badge(["plain", "unknown"].includes(directory.encryption) ? "plain" : "good", directory.encryption),
    directory.locked && badge("bad", "locked"),
  ];
  const columns = [
    { title: "Server", cell: (directory) => `${directory.role} ${directory.id}` },
    { title: "Directory", cell: (directory) => name(directory.path) },
    { title: "Encryption", cell: encryption },
    { title: "Key fingerprints", cell: (directory) => directory.keys.join(", ") || "none" },
  ];
  const body = ({ directories }) =>
    directories?.length ? table("data directories", columns, directories) : empty("No server has reported any.");
  return panel("directories", "Encryption at rest", status, body);
}

function diskLine(node, disk) {
  const slow =
    disk.slow && ` ${disk.slow.what} take ${disk.slow.takes_ms} ms, against ${disk.slow.peers_ms} ms on its peers`;
  const space = isMeasured(node, disk)
    ? [bar(used(disk), disk.capacity), " ", h("span.muted", {}, `${bytes(disk.free)} free of ${bytes(disk.capacity)}`)]
    : disk.state === "failed"
      ? state(disk.state)
      : badge("plain", "unknown");
  const pool = pools(node).length > 1 ? ` (${name(disk.pool)})` : "";
  return h("li", {}, `disk ${disk.id}${pool} `, space, slow && h("div.muted", {}, state("slow"), slow));
}
