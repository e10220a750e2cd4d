// Shows the actions that the console has started: a notice while one runs and when it ends, and the list of all.

import { h, redraw } from "./dom.js";
import { read } from "./feeds.js";
import { ago, bytes, duration, sentence, time } from "./format.js";
import { badge, panel, table } from "./widgets.js";

const TONES = { running: "busy", done: "good", failed: "bad" };
/** How long the notice of a quick success stays. Any other stays until it is closed. */
const NOTICE_MS = 6000;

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

function outcome(job) {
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
    job.state === "done" && job.kind !== "back-up" && Date.now() - endedAt > NOTICE_MS;
  const notice = ({ job }) => {
    const onclick = () => {
      followed.get(job.id).isClosed = true;
      redraw();
    };
    const isUnknown = job.state === "running" && !feed.current && !feed.loading;
    return h(
      `div.notice.${TONES[job.state]}`,
      {},
      isUnknown ? badge("plain", "unknown") : badge(TONES[job.state], job.state),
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
export function jobsPanel(volume = null) {
  const feed = read("actions");
  const jobs = (feed.value ?? []).filter((job) => volume === null || job.volume === volume).toReversed();
  const columns = [
    { title: "Started", cell: (job) => h("span", { title: time(Date.parse(job.started_at)) }, ago(job.started_at)) },
    { title: "State", cell: (job) => badge(TONES[job.state], job.state) },
    { title: "Action", wide: true, cell: (job) => job.title },
    { title: "Outcome", wide: true, cell: outcome },
  ];
  return jobs.length > 0 && panel("actions", "Actions of this console", feed, () => table("actions", columns, jobs));
}
