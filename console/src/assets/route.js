// Keeps the view and its settings in the address, as in `#volumes?q=db&sort=used`, so that links and Back work.

import { redraw } from "./dom.js";

/** The name of the current view. */
export const view = () => location.hash.slice(1).split("?")[0];

const settings = () => new URLSearchParams(location.hash.replace(/^[^?]*\??/, ""));

/** One setting of the current view; empty if it is not set. */
export const setting = (key) => settings().get(key) ?? "";

/** The address of a view. Empty settings are left out. */
export function linkTo(name, wanted = {}) {
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value !== "")).toString();
  return query ? `#${name}?${query}` : `#${name}`;
}

/** The address of the current view with some settings changed. */
export const linkWith = (changes) => linkTo(view(), { ...Object.fromEntries(settings()), ...changes });

/** Changes settings without adding to the browser's history. */
export function change(changes) {
  location.replace(linkWith(changes));
  redraw();
}
