// The buttons that change the cluster, and the dialog that asks for an action's values and sends it.
//
// The console process checks every request again, so what is disabled or required here only saves a round trip.

import { h, name, patchChildren, redraw } from "./dom.js";
import { read } from "./feeds.js";
import { sentence } from "./format.js";
import { follow } from "./jobs.js";

/** The console process ends a connection after 30 s. */
const TIMEOUT_MS = 35_000;
const NO_ANSWER = "the console process did not answer. If the action has begun, Events lists it";

/** The open dialog: its `kind`, its `form`, the name to `confirm`, the last `error`, and whether it `isSending`. */
let open = null;

const element = () => document.getElementById("dialog");

/** Whether the console was started without `--allow-changes`. */
export const isReadOnly = () => read("rights").value?.role === null;

/** Why an action is not offered, or `null` if it is. */
function obstacle(kind) {
  const { value, reason } = read("rights");
  if (value === null) return `The console's rights are unknown: ${reason}.`;
  if (value.role === null) return "This console is read-only. To make changes, start it with --allow-changes.";
  const isDenied = value.denied.includes(kind);
  return isDenied ? `This console's credential has the role ${value.role}. Greyed-out actions need more rights.` : null;
}

export const isOffered = (kind) => obstacle(kind) === null;

/** A note that says why some of these actions are not offered. */
export function obstacleNote(...kinds) {
  const text = read("rights").loading ? null : kinds.map(obstacle).find(Boolean);
  return text && h("p.note.obstacle", {}, text);
}

/**
 * A button that opens an action's dialog. `form()` returns its `title`, a `note`, the label of its `submit` button, the
 * `fixed` values, the `fields` to fill in and, if it is destructive, the name to `confirm`. It may have
 * `toSend(values)`, which returns the values that are sent.
 *
 * A field has a `title`, a `key`, a `hint`, further attributes of its input, and may have `choices()` to suggest.
 * With `options()`, one of those must be chosen, at first `value`.
 */
export function actionButton(kind, label, form) {
  const onclick = () => {
    const shown = form();
    open = { kind, form: shown, confirm: shown.confirm ?? null, error: null, isSending: false };
    element().replaceChildren();
    drawDialog();
    element().showModal();
    element().querySelector("input")?.select();
  };
  const why = obstacle(kind);
  return h("button", { type: "button", "data-action": kind, onclick, disabled: why && "", title: why }, label);
}

function field({ title, key, hint, choices, options, ...more }) {
  const list = choices && `choices-${key}`;
  const option = (value) => h("option", { value, selected: value === more.value ? "" : null }, name(value));
  return h(
    "label",
    {},
    h("span", {}, title),
    options
      ? h("select", { name: key }, options().map(option))
      : h("input", { name: key, list, autocomplete: "off", spellcheck: false, ...more }),
    hint && h("small", {}, hint),
    choices && h("datalist", { id: list }, choices()),
  );
}

export function drawDialog() {
  if (open === null) return;
  const { form, confirm, error, isSending } = open;
  const title = confirm !== null && ["Type ", h("code", {}, name(confirm)), " to confirm"];
  const content = h(
    "form",
    { onsubmit },
    h("h2", { id: "dialog-title" }, form.title),
    h("p.muted", {}, form.note),
    (form.fields ?? []).map(field),
    title && field({ title, key: "confirm", required: "" }),
    error && h("p.error", { role: "alert" }, sentence(error)),
    h(
      "div.buttons",
      {},
      h("button", { type: "button", onclick: () => element().close() }, "Cancel"),
      h(
        confirm === null ? "button.primary.accent" : "button.primary.bad",
        { "aria-disabled": isSending ? "true" : null },
        isSending ? "Working…" : form.submit,
      ),
    ),
  );
  patchChildren(element(), [content]);
}

async function onsubmit(event) {
  event.preventDefault();
  const sent = open;
  if (sent.isSending) return;
  const values = { ...sent.form.fixed, ...Object.fromEntries(new FormData(event.currentTarget)) };
  Object.assign(sent, { isSending: true, error: null });
  redraw();
  const answer = await send(sent.kind, sent.form.toSend?.(values) ?? values);
  sent.isSending = false;
  const error = answer.error ?? (answer.state === "failed" ? answer.message : null);
  if (error === null) {
    follow(answer);
    if (open === sent) element().close();
  } else if (open === sent) {
    Object.assign(sent, { error, confirm: answer.confirm ?? sent.confirm });
    drawDialog();
    if (answer.confirm) element().querySelector("[name=confirm]").select();
  } else {
    // The dialog was closed meanwhile.
    follow({ id: answer.id ?? Symbol(), title: sent.form.title, state: "failed", message: error });
  }
  redraw();
}

/** Returns the action, or an object with `error`. */
async function send(kind, values) {
  try {
    const options = { method: "POST", signal: AbortSignal.timeout(TIMEOUT_MS) };
    const reply = await fetch(`api/actions/${kind}?${new URLSearchParams(values)}`, options);
    const isJson = reply.headers.get("content-type") === "application/json";
    return isJson ? await reply.json() : { error: (await reply.text()).trim() || reply.statusText };
  } catch {
    return { error: NO_ANSWER };
  }
}

element().addEventListener("close", () => {
  // The event comes later, by when the next dialog may be open.
  if (!element().open) open = null;
});
