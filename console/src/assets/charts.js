// Throughput, requests and latency over time. A line has a gap wherever nothing was measured.

import { h, redraw } from "./dom.js";
import { read } from "./feeds.js";
import { byteRate, duration, latency, rate, time } from "./format.js";
import { choice, chosenOf, panel } from "./widgets.js";

const RANGES = [
  ["300", "5 min"],
  ["900", "15 min"],
  ["3600", "1 h"],
];
const PERCENTILES = [
  ["p99_us", "99th percentile"],
  ["p50_us", "Median"],
];
/** The plot's own coordinates. CSS stretches them to its box. */
const [WIDTH, HEIGHT] = [1000, 100];

/** The time that the pointer or the keyboard has chosen, or `null` for the latest sample. */
let cursorMs = null;

export function trafficPanel() {
  const [seconds, percentile] = [Number(chosenOf("range", RANGES)), chosenOf("latency", PERCENTILES)];
  const feed = read(`traffic?seconds=${seconds}`);
  const of = (field) => (kind) => ({ kind, value: (sample) => sample[kind]?.[field] ?? null });
  const kinds = ["reads", "writes", "metadata"];
  const rebuild = { kind: "rebuild", value: (sample) => sample.copied };
  const charts = [
    { title: "Throughput", format: byteRate, series: [...["reads", "writes"].map(of("bytes")), rebuild], base: 1024 },
    { title: "Requests", format: rate, series: kinds.map(of("requests")), base: 10 },
    { title: "Latency at the servers", format: latency, series: kinds.map(of(percentile)), base: 1000 },
  ];
  const body = ({ samples, now_ms, interval_ms }) => {
    const latest = samples.findLast((sample) => now_ms - sample.at_ms <= 3 * interval_ms);
    const nearest = (a, b) => (Math.abs(b.at_ms - cursorMs) < Math.abs(a.at_ms - cursorMs) ? b : a);
    const chosen = cursorMs !== null && samples.length > 0 ? samples.reduce(nearest) : null;
    const span = { samples, endMs: now_ms, spanMs: seconds * 1000, gapMs: 3 * interval_ms, chosen, latest };
    return [
      h(
        "div.charts",
        {},
        charts.map((one) => chart(one, span)),
      ),
      h("p.note", {}, coverage(chosen ?? latest)),
    ];
  };
  const controls = [choice("latency", "Latency", PERCENTILES), choice("range", "Time range", RANGES)];
  return panel("traffic", "Traffic", feed, body, h("div.controls", {}, controls));
}

function coverage(sample) {
  if (!sample) return "No recent sample.";
  const [answered, asked] = sample.servers;
  if (answered === 0)
    return "Unknown: no server reports. That needs version 0.2.0 and the role administrator or observer.";
  const source = answered === asked ? `all ${asked} servers` : `only ${answered} of ${asked} servers`;
  return `Values at ${time(sample.at_ms)}, from ${source}.`;
}

/** A round number at or above `value`, and at least `base`. Byte rates are round in binary units. */
function ceiling(value, base) {
  if (value <= base) return base;
  const unit = base === 1024 ? 1024 ** Math.floor(Math.log2(value) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const step = [1, 2, 3, 4, 6, 8, 10].find((step) => step * power * unit >= value) ?? 10;
  return (unit > 1 && step * power >= 1000 ? 1024 : step * power) * unit;
}

function chart({ title, format, series, base }, span) {
  const { samples, endMs, spanMs, gapMs, chosen, latest } = span;
  const top = ceiling(Math.max(0, ...series.flatMap(({ value }) => samples.map(value))), base);
  const x = (sample) => (WIDTH * (1 - (endMs - sample.at_ms) / spanMs)).toFixed(1);
  const line = ({ kind, value }) => {
    const steps = samples.map((sample, at) => {
      if (value(sample) === null) return "";
      const before = samples[at - 1];
      const continues = before && value(before) !== null && sample.at_ms - before.at_ms <= gapMs;
      const point = `${x(sample)} ${(HEIGHT * (1 - value(sample) / top)).toFixed(1)}`;
      // A segment of no length shows a lone sample as a dot.
      return continues ? `L${point}` : `M${point}h0`;
    });
    return h(`path.series.${kind}`, { d: steps.join("") });
  };
  const shown = chosen ?? latest;
  const key = ({ kind, value }) =>
    h(`li.${kind}`, {}, h("span.key", {}, kind), h("b", {}, format(shown ? value(shown) : null)));
  const plot = h(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": true },
    h("path.grid", { d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${WIDTH}`).join("") }),
    series.map(line).reverse(),
    chosen && h("path.cursor", { d: `M${x(chosen)} 0V${HEIGHT}` }),
  );
  const label = `${title}. The arrow keys move through time.`;
  return h(
    "figure.chart",
    {},
    h("figcaption", {}, title),
    h("ul.readout", {}, series.map(key)),
    h("div.axis", {}, format(top)),
    h("div.plot", { tabindex: 0, role: "group", "aria-label": label, ...cursorHandlers(span) }, plot),
    h("div.axis", {}, h("span", {}, `${duration(spanMs / 1000)} ago`), h("span", {}, "now")),
  );
}

function cursorHandlers({ samples, endMs, spanMs, chosen }) {
  const moveTo = (unixMs) => {
    cursorMs = unixMs;
    redraw();
  };
  return {
    onpointermove: (event) => {
      const box = event.currentTarget.getBoundingClientRect();
      moveTo(endMs - (spanMs * (box.right - event.clientX)) / box.width);
    },
    onkeydown: (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1, PageUp: -15, PageDown: 15 }[event.key];
      if (!step || event.altKey || samples.length === 0) return;
      event.preventDefault();
      const from = chosen ? samples.findLastIndex((sample) => sample.at_ms <= cursorMs) : samples.length - 1;
      moveTo(samples[Math.max(from + step, 0)]?.at_ms ?? null);
    },
    onpointerleave: () => moveTo(null),
    onblur: () => moveTo(null),
  };
}
