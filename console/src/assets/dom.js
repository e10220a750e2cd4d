// Builds elements, and updates the page in place so that focus, selection and scrolling survive each refresh.
//
// Strings only ever become text nodes or attribute values. Nothing here parses markup.

const SVG_TAGS = new Set(["svg", "g", "path", "rect", "line", "circle"]);
const HANDLERS = ["onclick", "oninput", "onsubmit", "onkeydown", "onpointermove", "onpointerleave", "onblur"];
// Characters that could hide or reorder the text around them. The command line escapes the same ones.
const UNSAFE = /[\p{Cc}\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069]/gu;
const SHORT_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

const escapeCharacter = (c) => SHORT_ESCAPES[c] ?? `\\u{${c.codePointAt(0).toString(16)}}`;

/** A name with its outer spaces made visible. */
export const name = (text) => text.replace(/^\s+|\s+$/gu, (spaces) => [...spaces].map(escapeCharacter).join(""));

/**
 * Creates an element. `selector` is a tag followed by classes, such as "p.note". A child that is `null` or `false`
 * becomes an empty text node, so that its siblings keep their positions when it appears.
 */
export function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  if (classes.length > 0) element.setAttribute("class", classes.join(" "));
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (HANDLERS.includes(key)) element[key] = value;
    else if (value !== null && value !== undefined) element.setAttribute(key, value);
  }
  for (const child of children.flat(Infinity)) {
    const isEmpty = child === null || child === undefined || child === false;
    element.append(child instanceof Node ? child : isEmpty ? "" : String(child).replace(UNSAFE, escapeCharacter));
  }
  return element;
}

/** Makes the children of `parent` equal to `wanted`, and keeps each node that has the right tag. */
export function patchChildren(parent, wanted) {
  const present = [...parent.childNodes];
  wanted.forEach((node, at) => (at < present.length ? patch(present[at], node) : parent.append(node)));
  present.slice(wanted.length).forEach((node) => node.remove());
}

function patch(node, wanted) {
  if (node.nodeName !== wanted.nodeName) return node.replaceWith(wanted);
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
    return;
  }
  // Keep what the user is typing, unless the page asks for another value.
  if (node instanceof HTMLInputElement && node.defaultValue !== wanted.defaultValue && node.value !== wanted.value) {
    node.value = wanted.value;
  }
  for (const key of node.getAttributeNames()) if (!wanted.hasAttribute(key)) node.removeAttribute(key);
  for (const { name: key, value } of wanted.attributes) {
    if (node.getAttribute(key) !== value) node.setAttribute(key, value);
  }
  for (const key of HANDLERS) if (node[key] !== wanted[key]) node[key] = wanted[key];
  patchChildren(node, [...wanted.childNodes]);
}

let draw = () => {};
let isScheduled = false;

/** Sets the function that draws the page. */
export function drawWith(drawPage) {
  draw = drawPage;
}

/** Draws the page soon, once for all callers. A hidden tab gets no animation frames and few timers. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(() => {
    isScheduled = false;
    draw();
  });
}
