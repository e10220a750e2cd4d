// Formats numbers for people. A value that is not known is a dash, never 0.

export const UNKNOWN = "–";

const NUMBER = new Intl.NumberFormat("en");
const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const DATE = new Intl.DateTimeFormat(undefined, { dateStyle: "medium" });

const ifKnown = (format) => (value) => (value === null || value === undefined ? UNKNOWN : format(value));
const rounded = (value) => NUMBER.format(Number(value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0)));

export const count = ifKnown((value) => NUMBER.format(value));
export const rate = ifKnown((value) => `${rounded(value)}/s`);
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

export const bytes = ifKnown((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${rounded(value / 1024 ** power)} ${units[power]}`;
});

export const byteRate = ifKnown((value) => `${bytes(value)}/s`);

export const latency = ifKnown((micros) => {
  if (micros < 1e3) return `${rounded(micros)} µs`;
  return micros < 1e6 ? `${rounded(micros / 1e3)} ms` : `${rounded(micros / 1e6)} s`;
});

export const duration = ifKnown((seconds) => {
  if (seconds < 120) return `${Math.max(0, Math.floor(seconds))} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} d`;
});

/** How long ago a date in RFC 3339 was. */
export const ago = (date) => `${duration((Date.now() - Date.parse(date)) / 1000)} ago`;

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** The local time of day, after the date unless that is today. */
export function time(unixMs) {
  const date = DATE.format(unixMs);
  return date === DATE.format(Date.now()) ? CLOCK.format(unixMs) : `${date} ${CLOCK.format(unixMs)}`;
}
