// What the management pages share: calling the gateway's admin routes, tables, and reporting the result of a command.

import { call, problemOf } from "./api.js";
import { $, make, patch, syncChildren } from "./dom.js";
import { count } from "./format.js";

export const MAX_ROWS = 200; // of a table; its filter finds the others
const TYPING_MS = 150;

/**
 * Call an admin route and return its JSON. `name` is appended to the path.
 * @param {string} method
 * @param {string} path
 * @param {{name?: string, query?: Record<string, any>, body?: object}} [options]
 */
export async function admin(method, path, options = {}) {
  const { name, query, body } = options;
  const url = `admin/${path}${name === undefined ? "" : `/${encodeURIComponent(name)}`}${query ? `?${new URLSearchParams(query)}` : ""}`;
  const content = method === "GET" ? {} : { headers: { "Content-Type": "application/json" }, body: JSON.stringify(body ?? {}) };
  return (await call(url, { method, ...content })).json();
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
    show(lines ?? [], false);
    return true;
  } catch (error) {
    show([problemOf(error)], true);
    return false;
  }
}

/** Like `report`, for a row's button. The result then takes the focus, as the button may go, unless the user has moved on. */
export async function reportAction(id, doing, work) {
  const pressed = document.activeElement;
  await report(id, doing, work);
  if ([pressed, document.body].includes(document.activeElement)) $(id).focus();
}

/** Build a button for one row. Its accessible name includes the row's subject. */
export const action = (label, subject, onclick) => make("button", { type: "button", "aria-label": `${label} ${subject}`, onclick }, label);

/**
 * Show up to MAX_ROWS of `values` in the table `id`. `cells` returns a row's content, of which the first is its heading.
 * A row stays while its `keyOf` does, so that its buttons keep the focus while its figures change.
 * @param {string} id
 * @param {any[]} values
 * @param {(value: any) => any[]} cells
 * @param {{total?: number, keyOf?: (value: any) => unknown, classOf?: (value: any) => string}} [options]
 */
export function drawTable(id, values, cells, { total = values.length, keyOf = (value) => value, classOf = () => "" } = {}) {
  const [body] = $(id).tBodies;
  const [, ...heads] = $(id).tHead.rows[0].cells;
  const emptyCell = (head) => make("td", { "data-label": head.textContent, class: head.className || false }); // a phone shows the label
  const shown = values.slice(0, MAX_ROWS);
  const emptyRow = () => make("tr", {}, make("th", { scope: "row" }), ...heads.map(emptyCell));
  syncChildren(body, shown.map(keyOf), emptyRow);
  shown.forEach((value, index) => {
    const row = body.rows[index];
    row.className = classOf(value);
    for (const [column, cell] of cells(value).entries()) patch(row.cells[column], [cell].flat().filter((each) => each !== ""));
  });
  $(id).caption.textContent = total > shown.length ? `The first ${shown.length} of ${count(total)}.` : shown.length ? "" : "None.";
}

export const withoutEmpty = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== "" && value !== undefined));
export const listOf = (text) => (text ? text.split(",").map((each) => each.trim()).filter(Boolean) : undefined);

/** Return the query for the first rows whose names have the text of a filter field. */
export const filtered = (filterId) => ({ contains: $(filterId).value.trim(), limit: MAX_ROWS });

/** Return a function that runs `read` and passes the result to `draw`, unless a later call has begun meanwhile. */
export function latest(read, draw) {
  let calls = 0;
  return async (...values) => {
    calls += 1;
    const call = calls;
    const result = await read(...values);
    if (call === calls) draw(result, ...values);
  };
}

/** Call `draw` once the user has paused typing in a filter field. */
export function onFilter(filterId, resultId, draw) {
  let timer = 0;
  $(filterId).addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(() => report(resultId, "", draw), TYPING_MS);
  });
}
