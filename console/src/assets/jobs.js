// Shows the actions that the console has started: a notice while one runs and when it ends, and the list of all.

import { h, name, redraw } from "./dom.js";
import { read } from "./feeds.js";
import { ago, bytes, duration, sentence, time } from "./format.js";
import { linkTo } from "./route.js";
import { badge, panel, table } from "./widgets.js";

const TONES = { running: "busy", done: "good", salvaged: "warn", partial: "warn", failed: "bad" };
/** How long the notice of a quick success stays. Any other stays until it is closed. */
const NOTICE_MS = 6000;
const SLOW_KINDS = ["back-up", "restore-backup"];

/** The actions that this page has started or seen running, by id: each with its `job`, `endedAt` and `isClosed`. */
const followed = new Map();

/** Shows an action's notice from now on, or updates it. */
export function follow(job) {
  const known = followed.get(job.id);
  // A poll may be older than the answer to the request.
  if (known?.endedAt) return;
  const endedAt = job.state === "running" ? null : Date.now();
  followed.set(job.id, { job, endedAt, isClosed: Boolean(known?.isClosed) && endedAt === null });
}

/** Whether this console is backing up a volume. */
export function isBackingUp(volume) {
  const { current, value } = read("actions");
  return current && value.some((job) => job.kind === "back-up" && job.state === "running" && job.volume === volume);
}

/** Whether this console is restoring a backup under a name, or has done so. */
export const isRestored = (volume) =>
  (read("actions").value ?? []).some((job) => job.restores === volume && job.state !== "failed");

const stateBadge = ({ state }) => badge(TONES[state], state === "salvaged" ? "done, with holes" : state);

function outcome(job) {
  if (["done", "salvaged"].includes(job.state) && job.restores) {
    const link = h("a", { href: linkTo("volumes", { name: job.restores }) }, `Open ${name(job.restores)}`);
    return [`${sentence(job.message)}. `, link, " to give it schedules, which are not restored."];
  }
  if (job.state === "partial") return `It is stored, and can be restored with Salvage. ${sentence(job.message)}`;
  if (job.state !== "running") return sentence(job.message);
  const [done, total] = job.progress ?? [];
  const elapsed = duration((Date.now() - Date.parse(job.started_at)) / 1000);
  return [
    h("progress", total ? { value: done, max: total } : {}),
    total ? `${bytes(done)} of ${bytes(total)}, ${elapsed} so far` : `${elapsed} so far`,
  ];
}

export function notices() {
  const feed = read("actions");
  for (const job of feed.value ?? []) if (job.state === "running" || followed.has(job.id)) follow(job);
  const hasExpired = ({ job, endedAt }) =>
    job.state === "done" && !SLOW_KINDS.includes(job.kind) && Date.now() - endedAt > NOTICE_MS;
  const notice = ({ job }) => {
    const onclick = () => {
      followed.get(job.id).isClosed = true;
      redraw();
    };
    const isUnknown = job.state === "running" && !feed.current && !feed.loading;
    return h(
      `div.notice.${TONES[job.state]}`,
      {},
      isUnknown ? badge("plain", "unknown") : stateBadge(job),
      h("b", {}, job.title),
      h("button.close", { onclick, "aria-label": "Close" }, "×"),
      h("p.muted", {}, isUnknown ? sentence(feed.reason) : outcome(job)),
    );
  };
  // The newest comes first, because older ones may fill the row.
  const shown = [...followed.values()].filter((one) => !one.isClosed && !hasExpired(one));
  return shown.toReversed().map(notice);
}

/** The actions on one volume, or on anything. It is left out while there are none. */
export const jobsPanel = (volume = null) =>
  panelOf("Actions of this console", (job) => volume === null || job.volume === volume || job.restores === volume);

export const restoresPanel = () => panelOf("Restores of this console", (job) => job.restores !== null);

function panelOf(title, isShown) {
  const feed = read("actions");
  const jobs = (feed.value ?? []).filter(isShown).toReversed();
  const columns = [
    { title: "Started", cell: (job) => h("span", { title: time(Date.parse(job.started_at)) }, ago(job.started_at)) },
    { title: "State", cell: stateBadge },
    { title: "Action", wide: true, cell: (job) => job.title },
    { title: "Outcome", wide: true, cell: outcome },
  ];
  return jobs.length > 0 && panel("actions", title, feed, () => table("actions", columns, jobs));
}
