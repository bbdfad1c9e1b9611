// A model's own page: its state, memory, settings, history and logs.

import { problemOf } from "./api.js";
import { $, bar, legendOf, make, patch } from "./dom.js";
import { count, duration, size } from "./format.js";
import { editIn, liesOverFound } from "./forms.js";
import { eventCells } from "./history.js";
import { admin, drawTable, latest, report } from "./manage.js";
import { describeSaved, modelActions, originOf, removeAction, replicaLines, resetAction, sizeOf, sourceOf, workersOf } from "./model-parts.js";
import { site } from "./site.js";

const PARTS = { weights_bytes: "weights", kv_cache_bytes: "KV cache", buffers_bytes: "buffers" };
const SLOW_REFRESH_MS = 10_000; // the workers are asked for the memory and the logs

const shown = { name: "", revision: -1, detailsFor: "", detailsAt: 0 };

export function drawModel(name) {
  if (name !== shown.name) {
    Object.assign(shown, { name, revision: -1, detailsFor: "" });
    $("model-name").textContent = name;
    $("model-details").hidden = true;
    $("settings-form").isEdited = false;
    for (const id of ["model-state", "model-actions", "model-page-result", "settings-form-result", "model-memory", "model-applied-facts", "model-logs"]) $(id).replaceChildren();
    for (const id of ["model-events", "model-applied"]) drawTable(id, [], () => []);
  }
  return drawState(name);
}

const drawState = latest(
  (name) => Promise.all([admin("GET", "models", { name }), admin("GET", "replicas")]),
  ([entry, state], name) => {
    if (name !== shown.name) return;
    patch($("model-state"), factParts(factsOf(entry, replicaLines(name, state))));
    const undo = entry.details.overrides ? resetAction(entry, change) : removeAction(entry, leave);
    patch($("model-actions"), [...modelActions(name, state, change), ...(entry.origin === "api" ? [undo] : [])]);
    $("model-details").hidden = false;
    drawSettings(entry);
    const key = `${entry.revision} ${$("model-state").textContent.replace(/[\d.]/g, "")}`;
    if (key !== shown.detailsFor || Date.now() - shown.detailsAt > SLOW_REFRESH_MS) {
      Object.assign(shown, { detailsFor: key, detailsAt: Date.now() });
      for (const draw of [drawMemory, drawApplied, drawEvents, drawLogs]) draw(name).catch((error) => patch($("model-page-result"), [problemOf(error)]));
    }
  },
);

/** Build the terms of a <dl> from each fact's label and content. A fact without content is left out. */
const factParts = (facts) => facts.filter(([, value]) => value).flatMap(([label, ...value]) => [make("dt", {}, label), make("dd", {}, ...value)]);

function factsOf(entry, replicas) {
  const changes = entry.changes ?? [];
  const common = [["Source", sourceOf(entry)], ["Size", sizeOf(entry)]];
  if (site.isOneMachine) {
    return [["State", replicas[0] ?? "not loaded"], ...common, ["Problem", workersOf(entry)], ["Change", changes[0]?.stage]];
  }
  return [
    ["Loaded on", ...(replicas.length ? replicas : ["no worker"])],
    ...common,
    ["Defined in", originOf(entry)],
    ["Workers", workersOf(entry)],
    ["Change", changes.map(({ worker, stage }) => `${worker}: ${stage}`).join(", ")],
  ];
}

function drawSettings(entry) {
  const isEditable = entry.origin === "api" || liesOverFound(entry);
  $("settings-form").hidden = $("discard").hidden = !isEditable;
  $("settings-fixed").hidden = isEditable;
  $("settings-text").hidden = !Object.keys(entry.settings).length;
  $("settings-text").textContent = JSON.stringify(entry.shown_settings ?? entry.settings, null, 2);
  if (!isEditable || entry.revision === shown.revision || $("settings-form").isEdited) return;
  shown.revision = entry.revision;
  editIn("settings-form", entry, (saved) => {
    if (saved.name !== shown.name) return []; // the operator has moved on meanwhile
    $("settings-form").isEdited = false;
    drawSettings(saved);
    if (document.activeElement === document.body) $("settings-form-result").focus(); // the field that had it was replaced
    return describeSaved("Changed", saved);
  });
}

/** Return a function that reads a route for a model. A failure is shown in the element `id`, and leaves the other parts alone. */
function section(path, id, draw, query = {}) {
  const read = (model) => admin("GET", path, { query: { model, ...query } }).catch((error) => ({ problem: problemOf(error) }));
  return latest(read, (found, model) => {
    if (model === shown.name) patch($(id), found.problem ? [make("p", { class: "bad" }, found.problem)] : draw(found));
  });
}

const orElse = (parts, text) => (parts.length ? parts : [make("p", { class: "none" }, text)]);
const drawMemory = section("fits", "model-memory", ({ fits }) => orElse(fits.flatMap(fitParts), "This model is not served now."));
const drawApplied = section("description", "model-applied-facts", ({ file, settings, unloads_in_s: unloadsIn }) => {
  const cells = ({ key, value_json: value, origin }) => [key, make("span", { class: "mono" }, value), origin];
  drawTable("model-applied", settings, cells);
  const facts = [["File", file && make("span", { class: "mono" }, file)], ["Unloads in", unloadsIn === undefined ? "" : duration(unloadsIn)]];
  return [make("dl", { class: "facts" }, ...factParts(facts))];
});
const drawLogs = section("logs", "model-logs", ({ logs }) => {
  const parts = Object.entries(logs).flatMap(([worker, text]) => [make("h3", { class: "for-clusters" }, worker), make("pre", { tabindex: "0" }, text || "No output.")]);
  return orElse(parts, "No process has been started for this model.");
});
const drawEvents = section(
  "history",
  "model-events-problem",
  ({ events }) => {
    drawTable("model-events", events, (event) => eventCells(event).toSpliced(1, 1), { classOf: ({ event }) => (event === "load_failed" ? "failed" : "") });
    return [];
  },
  { limit: 10 },
);

function fitParts(fit) {
  const layers = fit.gpu_layers ? `, ${fit.gpu_layers} of ${fit.layers} layers on GPUs` : "";
  const state = fit.is_loaded ? "Loaded" : "Would load";
  const plan = `${fit.is_asleep ? "Asleep; it wakes" : state} with ${fit.slots} × ${fit.context_tokens ? count(fit.context_tokens) : "?"} tokens of context${layers}.`;
  const problem = fit.refusal || fit.problem;
  const devices = fit.devices.map((device, index) => {
    const parts = Object.entries(PARTS).map(([field, name], rank) => [`colour-${rank}`, Number(device[field]), name]);
    const total = parts.reduce((sum, [, bytes]) => sum + Number(bytes), 0);
    const title = make("p", {}, make("b", {}, device.is_gpu ? `GPU ${index + 1}` : "RAM"), make("span", {}, size(total)));
    return make("div", {}, title, bar(parts, total), ...(fit.layers ? [legendOf(parts.map(([kind, bytes, name]) => [kind, name, size(bytes)]))] : []));
  });
  return [make("h3", { class: "for-clusters" }, fit.worker), make("p", { class: problem ? "bad" : "none" }, problem || plan), make("div", { class: "pools" }, ...devices)];
}

async function change(doing, work) {
  await report("model-page-result", doing, work);
  await report("model-problem", "", () => drawState(shown.name));
}

$("discard").addEventListener("click", () => {
  $("settings-form").isEdited = false;
  shown.revision = -1;
  $("settings-form-result").replaceChildren();
  report("model-problem", "", () => drawState(shown.name));
});

async function leave(doing, work) {
  if (!(await report("model-page-result", doing, work))) return;
  $("model-result").replaceChildren(...$("model-page-result").children); // it says what was freed
  $("model-result").classList.remove("bad");
  location.hash = "#models";
}
