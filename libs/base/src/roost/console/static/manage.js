// What the management pages share: calling the gateway's admin routes, tables, and reporting the result of a command.

import { call, problemOf } from "./api.js";
import { $, make, syncChildren } from "./dom.js";

export const MAX_ROWS = 200; // of a table; its filter finds the others

/** Call an admin route and return its JSON. `name` is appended to the path. */
export async function admin(method, path, { name, query, body } = {}) {
  const url = `admin/${path}${name === undefined ? "" : `/${encodeURIComponent(name)}`}${query ? `?${new URLSearchParams(query)}` : ""}`;
  const options = method === "GET" ? {} : { headers: { "Content-Type": "application/json" }, body: JSON.stringify(body ?? {}) };
  return (await call(url, { method, ...options })).json();
}

/** Run `work`, and show the sentences that it returns, or its error, in the element `id`. */
export async function report(id, doing, work) {
  const show = (lines, isBad) => {
    $(id).replaceChildren(...lines.map((line) => make("p", {}, line)));
    $(id).classList.toggle("bad", isBad);
  };
  if (doing) show([`${doing}…`], false);
  try {
    const lines = await work();
    if (lines) show(lines, false);
    return true;
  } catch (error) {
    show([error instanceof SyntaxError ? `The settings are not valid JSON: ${error.message}` : problemOf(error)], true);
    return false;
  }
}

/** Build a button for one row. Its accessible name includes the row's subject. */
export const action = (label, subject, onclick) => make("button", { type: "button", "aria-label": `${label} ${subject}`, onclick }, label);

/** Show up to MAX_ROWS of `values` in the table `id`. `cells` returns a row's content, of which the first is its heading. */
export function drawTable(id, values, cells) {
  syncChildren($(id).tBodies[0], values.slice(0, MAX_ROWS), (value) => {
    const [first, ...rest] = cells(value);
    return make("tr", {}, make("th", { scope: "row" }, first), ...rest.map((cell) => make("td", {}, ...[cell].flat())));
  });
  $(id).caption.textContent = values.length > MAX_ROWS ? `The first ${MAX_ROWS} of ${values.length}.` : values.length ? "" : "None.";
}

/** Call `handle` with a form's values when it is submitted, and empty the form if that returns true. */
export function onSubmit(id, handle) {
  $(id).addEventListener("submit", async (event) => {
    event.preventDefault();
    const values = Object.fromEntries([...new FormData($(id))].map(([name, value]) => [name, value.trim()]));
    if (await handle(values)) $(id).reset();
  });
}

export const withoutEmpty = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== "" && value !== undefined));
export const listOf = (text) => (text ? text.split(",").map((each) => each.trim()).filter(Boolean) : undefined);
export const matching = (entries, filterId) => entries.filter(({ name }) => name.toLowerCase().includes($(filterId).value.toLowerCase()));

/** Let the user edit an entry's settings as JSON. The save fails if another operator has changed the entry meanwhile. */
export function editEntry({ kind, name, settings, revision }, onSaved) {
  $("editor-title").textContent = `Edit the ${kind} ${name}`;
  $("editor-text").value = JSON.stringify(settings, null, 2);
  $("editor-result").replaceChildren();
  $("editor-save").onclick = () =>
    report("editor-result", "Saving", async () => {
      const saved = await admin("PUT", `${kind}s`, { name, body: { settings: JSON.parse($("editor-text").value), revision } });
      $("editor").close();
      onSaved(saved);
    });
  $("editor").showModal();
}

$("editor-close").addEventListener("click", () => $("editor").close());
