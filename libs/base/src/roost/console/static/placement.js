// Renders where the models are: the grid for more workers than the picture takes, and the storage tiers.

import { $, make, syncChildren } from "./dom.js";
import { isHealthy, statusCounts, share, shortLabels, size } from "./format.js";

const COLUMN_LABEL = 22; // characters of a model name above a column
const COLUMN_PX = 110; // that a horizontal model name needs
const FIXED_COLUMNS_PX = 600;
const CARD_LABEL = 20; // characters of a model name on a card

/** Render the grid for the workers in `scope`. `show` is called with another scope when the user opens a group of workers. */
export function drawMap({ rows, models, machines, more_models: more }, scope, show) {
  const { first, last } = scope;
  $("back").hidden = !first;
  $("part").textContent = first ? `${first} to ${last}` : "";
  $("with-map").hidden = machines.length > 0 || !rows.length;
  if ($("with-map").hidden) return;
  $("map").classList.toggle("many", FIXED_COLUMNS_PX + models.length * COLUMN_PX > $("with-map").clientWidth);
  const body = $("map").tBodies[0];
  syncChildren($("map").tHead, [models], mapHead);
  syncChildren(body, rows.map(({ first, last, workers }) => [first, last, workers]), (row) => mapRow(row, show));
  rows.forEach((row, index) => {
    const line = body.rows[index];
    while (line.cells.length > 1) line.lastElementChild.remove();
    line.append(...workerCells(row), ...row.cells.map((cell, column) => mapCell(cell, row, models[column])));
  });
  $("more").hidden = !more;
  $("more").textContent = `${more} less busy models are not shown.`;
}

function mapHead(models) {
  const fixed = [["Worker"], ["State"], ["Slots", "number"], ["Queue", "number"], ["Memory", "number"]];
  const heads = fixed.map(([name, kind]) => make("th", { scope: "col", class: kind ?? false }, name));
  const labels = shortLabels(models, COLUMN_LABEL);
  const columns = models.map((model) => make("th", { scope: "col", class: "model", title: model }, make("span", {}, labels.get(model))));
  return make("tr", {}, ...heads, ...columns);
}

function mapRow([first, last, workers], show) {
  const open = () => show({ first, last });
  const name = make("button", { type: "button", class: "link", onclick: open }, workers > 1 ? `${first} … ${last}` : first);
  return make("tr", {}, make("th", { scope: "row" }, name));
}

function workerCells({ lives: counts, busy, slots, queued, used, gpus }) {
  const memory = gpus.count ? `${share(gpus.used, gpus.capacity)} of ${gpus.count} GPUs` : `up to ${share(used, 1)}`;
  return [
    make("td", { class: isHealthy(counts) ? "state" : "state unhealthy" }, statusCounts(counts)),
    make("td", { class: "number" }, `${busy}/${slots}`),
    make("td", { class: "number" }, String(queued)),
    make("td", { class: "number" }, memory),
  ];
}

function mapCell(cell, { workers }, model) {
  if (!cell) return make("td", { class: "cell" }, make("span", { class: "read" }, "absent"));
  const [ready, loading, running, queued, pinned, draining] = cell;
  const kind = draining === ready + loading ? "draining" : ready ? "ready" : "loading";
  const words = [
    `ready on ${ready} of ${workers}`, loading && `loading on ${loading}`,
    running && `${running} running`, queued && `${queued} queued`, pinned && "pinned", draining && "worker is draining",
  ].filter(Boolean).join(", ");
  const box = make("td", { class: `cell ${kind}${pinned ? " pinned" : ""}`, title: `${model}: ${words}` });
  box.append(make("span", { "aria-hidden": "true" }, String(ready)), make("span", { class: "read" }, words));
  box.style.setProperty("--share", `${Math.round(40 + (60 * ready) / workers)}%`);
  return box;
}

// --- storage tiers --------------------------------------------------------------------------------------------------------

/** Return each row's name and its cards, with a short label added in front of each card's models. */
function labelledCards(rows) {
  const labels = shortLabels(rows.flatMap((row) => row.tiers.flatMap(({ models }) => models.map(([model]) => model))), CARD_LABEL);
  const labelled = (card) => ({ ...card, models: card.models.map((model) => [labels.get(model[0]), ...model]) });
  return rows.map((row) => [row.workers > 1 ? `${row.first} … ${row.last}` : row.first, row.tiers.map(labelled)]);
}

const cardLine = (left, right, attributes = {}) => make("p", attributes, left, make("span", {}, right));

const TIERS = { fetching: "Fetching", asleep: "Asleep", adapter: "Loaded adapters", disk: "On disk" };

export function drawTiers({ rows }) {
  const shown = rows.filter(({ tiers }) => tiers.length);
  $("with-tiers").hidden = !shown.length;
  const row = ([name, tiers]) => make("div", {}, make("h3", {}, name), make("ul", {}, ...tiers.map(tierCard)));
  syncChildren($("tiers"), labelledCards(shown), row);
}

function tierCard({ name, count, bytes, models, notes = [] }) {
  const amount = (total, done) => (!total ? "" : done < 0 ? size(total) : `${share(done, 1)} of ${size(total)}`);
  const more = count - models.length;
  return make(
    "li", {},
    cardLine(make("b", {}, TIERS[name]), name === "disk" ? "" : amount(bytes, -1)), // models may share a file
    ...notes.map(([label, text]) => cardLine(label, text, { class: "none" })),
    ...models.map(([label, model, total, done]) => cardLine(make("span", { class: "model", title: model }, label), amount(total, done))),
    ...(more ? [make("p", { class: "none" }, models.length ? `and ${more} more` : `${more} in all`)] : []),
  );
}
