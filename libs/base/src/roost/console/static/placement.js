// Renders where the models are: the grid of workers and models, each GPU, and the storage tiers.

import { $, make, syncChildren } from "./dom.js";
import { isHealthy, statusCounts, seconds, share, shortLabels, size } from "./format.js";

const COLUMN_LABEL = 22; // characters of a model name above a column
const CARD_LABEL = 20; // characters of a model name on a card

/** Render the grid for the workers in `scope`. `show` is called with another scope when the user opens a group of workers. */
export function drawMap({ rows, models, more_models: more }, scope, show) {
  $("map").classList.toggle("many", models.length > 6 || matchMedia("(max-width: 40rem)").matches);
  const body = $("map").tBodies[0];
  syncChildren($("map").tHead, [models], mapHead);
  syncChildren(body, rows.map(({ first, last, workers }) => [first, last, workers]), (row) => mapRow(row, show));
  rows.forEach((row, index) => {
    const line = body.rows[index];
    while (line.cells.length > 1) line.lastElementChild.remove();
    line.append(...workerCells(row), ...row.cells.map((cell, column) => mapCell(cell, row, models[column])));
  });
  $("number").textContent = rows.some(({ workers }) => workers > 1)
    ? "number of workers with the model ready"
    : "ready: running + queued requests";
  $("more").hidden = !more;
  $("map").hidden = !rows.length;
  $("more").textContent = `${more} less busy models are not shown.`;
  const { first, last } = scope;
  $("back").hidden = !first;
  $("part").textContent = first ? `${first} to ${last}` : "";
}

function mapHead(models) {
  const fixed = [["Worker"], ["State"], ["Slots", "number"], ["Queue", "number"], ["Memory", "number memory"]];
  const heads = fixed.map(([name, kind]) => make("th", { scope: "col", class: kind ?? false }, name));
  const labels = shortLabels(models, COLUMN_LABEL);
  const columns = models.map((model) => make("th", { scope: "col", class: "model", title: model }, make("span", {}, labels.get(model))));
  return make("tr", {}, ...heads, ...columns);
}

function mapRow([first, last, workers], show) {
  const open = () => show({ first, last });
  const name = workers > 1 ? make("button", { type: "button", class: "link", onclick: open }, `${first} … ${last}`) : first;
  return make("tr", {}, make("th", { scope: "row" }, name));
}

function workerCells({ lives: counts, age_s: age, busy, slots, queued, used, workers }) {
  const state = workers > 1 ? statusCounts(counts) : Object.keys(counts)[0];
  return [
    make("td", { class: isHealthy(counts) ? "state" : "state unhealthy" }, age > 3 && workers === 1 ? `${state}, last report ${seconds(age)} ago` : state),
    make("td", { class: "number" }, `${busy}/${slots}`),
    make("td", { class: "number" }, String(queued)),
    make("td", { class: "number memory" }, share(used, 1)),
  ];
}

function mapCell(cell, { workers, slots }, model) {
  if (!cell) return make("td", { class: "cell" }, make("span", { class: "read" }, "absent"));
  const [ready, loading, running, queued, pinned, draining] = cell;
  const isGroup = workers > 1;
  const kind = draining === ready + loading ? "draining" : ready ? "ready" : "loading";
  const words = [
    isGroup ? `ready on ${ready} of ${workers}` : ready && "ready",
    loading && (isGroup ? `loading on ${loading}` : "loading"),
    running && `${running} running`, queued && `${queued} queued`, pinned && "pinned", draining && "worker is draining",
  ].filter(Boolean).join(", ");
  const text = isGroup ? String(ready) : loading ? "…" : `${draining ? "→ " : ""}${running}${queued ? `+${queued}` : ""}`;
  const box = make("td", { class: `cell ${kind}${pinned ? " pinned" : ""}`, title: `${model}: ${words}` });
  box.append(make("span", { "aria-hidden": "true" }, text), make("span", { class: "read" }, words));
  const part = isGroup ? ready / workers : running / slots;
  box.style.setProperty("--share", `${Math.round(40 + 60 * Math.min(1, part))}%`);
  return box;
}

// --- GPUs -----------------------------------------------------------------------------------------------------------------

export function drawGpus({ rows }) {
  const shown = rows.filter(({ pools }) => pools.length);
  $("with-gpus").hidden = !shown.length;
  syncChildren($("gpus"), labelledCards(shown, "pools"), gpuRow);
}

/** Return each row's name and its cards under `key`, with a short label added in front of each card's models. */
function labelledCards(rows, key) {
  const labels = shortLabels(rows.flatMap((row) => row[key].flatMap(({ models }) => models.map(([model]) => model))), CARD_LABEL);
  const labelled = (card) => ({ ...card, models: card.models.map((model) => [labels.get(model[0]), ...model]) });
  return rows.map((row) => [row.workers > 1 ? `${row.first} … ${row.last}` : row.first, row[key].map(labelled)]);
}

function gpuRow([name, pools]) {
  return make("div", {}, make("h3", {}, name), make("ul", {}, ...pools.map(poolCard)));
}

const cardLine = (left, right, attributes = {}) => make("p", attributes, left, make("span", {}, right));

function poolCard({ name, device, used, capacity, other, utilization, models, more_models: more }) {
  const bar = make("div", { class: "bar", "aria-hidden": "true" });
  for (const [kind, bytes] of [["ready", used], ["others", other]]) {
    const part = bar.appendChild(make("span", { class: kind }));
    part.style.width = `${(100 * bytes) / Math.max(1, capacity + other)}%`;
  }
  return make(
    "li", {},
    cardLine(make("b", {}, name), utilization < 0 ? "" : `${share(utilization, 1)} busy`),
    make("p", { class: "none" }, make("span", { title: device }, device)),
    bar,
    cardLine(make("span", {}, "all models"), `${size(used)} of ${size(capacity)}`, { class: "none" }),
    ...(other ? [cardLine(make("span", {}, "other programs"), size(other), { class: "none" })] : []),
    ...models.map(([label, model, bytes]) => cardLine(make("span", { class: "model", title: model }, label), size(bytes))),
    ...(more ? [make("p", { class: "none" }, `and ${more} more`)] : []),
  );
}

// --- storage tiers --------------------------------------------------------------------------------------------------------

const TIERS = { fetching: "Fetching", asleep: "Asleep", adapter: "Loaded adapters", disk: "On disk" };

export function drawTiers({ rows }) {
  const shown = rows.filter(({ tiers }) => tiers.length);
  $("with-tiers").hidden = !shown.length;
  const row = ([name, tiers]) => make("div", {}, make("h3", {}, name), make("ul", {}, ...tiers.map(tierCard)));
  syncChildren($("tiers"), labelledCards(shown, "tiers"), row);
}

function tierCard({ name, count, bytes, models }) {
  const amount = (total, done) => (!total ? "" : done < 0 ? size(total) : `${share(done, 1)} of ${size(total)}`);
  const more = count - models.length;
  return make(
    "li", {},
    cardLine(make("b", {}, TIERS[name]), amount(bytes, -1)),
    ...models.map(([label, model, total, done]) => cardLine(make("span", { class: "model", title: model }, label), amount(total, done))),
    ...(more ? [make("p", { class: "none" }, models.length ? `and ${more} more` : `${more} in all`)] : []),
  );
}
