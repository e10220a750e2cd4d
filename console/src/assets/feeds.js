// Polls the console's API for what the page shows, and tracks how old each answer is.
//
// A value counts as current only while it keeps being confirmed. It turns stale by this page's own clock, whether
// the cluster, the console process or the network has stopped.

import { redraw } from "./dom.js";

const POLL_MS = 2000;
/** The console answers within 1.5 s even if the cluster does not. */
const TIMEOUT_MS = 5000;
/** Without a quorum a status takes up to 6 s, and the page sees it up to two polls later. */
const STALE_MS = 12_000;
/** How long a first answer may take before the page blames the cluster. */
const LOADING_MS = 3000;
/** A feed that no view has read for this long is dropped. */
const KEEP_MS = 600_000;

const feeds = new Map();
/** The feeds that the last drawing read. */
let shown = new Set();
let trouble = null;

/** Why the last request to the console process failed: it was "silent", or "refused" the token. Else `null`. */
export const consoleTrouble = () => trouble;

/** Starts a drawing of the page. Only the feeds that it reads go on being polled. */
export function beginDrawing() {
  shown = new Set();
  for (const [path, feed] of feeds) if (Date.now() - feed.askedAt > KEEP_MS) feeds.delete(path);
}

/**
 * What is known of an API path: its last `value` or `null`, that value's `age` in seconds, and whether it is
 * `current`. If it is not, `reason` says why, and `loading` whether the page has only just begun to ask.
 */
export function read(path) {
  if (!feeds.has(path)) feeds.set(path, { value: null, error: null, valueAt: 0, askedAt: 0 });
  const feed = feeds.get(path);
  if (Date.now() - feed.askedAt > STALE_MS) feed.resumedAt = Date.now();
  shown.add(path);
  poll(path);
  const age = feed.value === null ? null : Date.now() - feed.valueAt;
  const current = age !== null && Math.abs(age) < STALE_MS && feed.error === null;
  const loading = !current && feed.error === null && Date.now() - feed.resumedAt < LOADING_MS;
  const reason = feed.error ?? (loading ? "refreshing" : "the cluster does not answer");
  return { value: feed.value, age: age === null ? null : age / 1000, current, loading, reason };
}

/** Refreshes the feeds that are due. */
export function pollShown() {
  for (const path of shown) poll(path);
}

async function poll(path) {
  const feed = feeds.get(path);
  const isDue = !feed.isPolling && Math.abs(Date.now() - feed.askedAt) >= POLL_MS;
  if (!isDue) return;
  Object.assign(feed, { isPolling: true, askedAt: Date.now() });
  try {
    const reply = await fetch(`api/${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const { value, age_ms, error } = reply.ok ? await reply.json() : { value: null, error: await reply.text() };
    if (value !== null) Object.assign(feed, { value, valueAt: Date.now() - age_ms });
    trouble = reply.status === 403 ? "refused" : null;
    feed.error = trouble ? "the console process refuses this page" : error;
  } catch {
    feed.error = "the console process does not answer";
    trouble = "silent";
  }
  feed.isPolling = false;
  redraw();
}
