// The Models page: list the cluster's models and groups, and add one.

import { CallError, problemOf } from "./api.js";
import { $, make } from "./dom.js";
import { size } from "./format.js";
import { editEntry, jsonIn, onSubmit, submit } from "./forms.js";
import { MAX_ROWS, action, admin, drawTable, filtered, latest, listOf, onFilter, report, withoutEmpty } from "./manage.js";
import { describeSaved, modelActions, modelLink, originOf, ownModels, removeAction, replicaLines, resetAction, sizeOf, sourceOf, workersOf } from "./model-parts.js";
import { site } from "./site.js";

const PLACES = { gpu: "fits on the GPU", gpu_and_ram: "fits, partly on the CPU", ram: "fits in RAM", "": "too large" };
const HUB_NAME = /^(hf:|(https:\/\/)?(hf|huggingface)\.co\/)?\w[\w.-]*\/[\w.@-]+(:[\w.-]+|\/(tree\/[\w.-]+\/?)?)?$/i;
const TYPING_MS = 400;

const form = $("model-form");
const field = (name) => form.elements.namedItem(name);
const adding = { timer: 0, suggestedName: "" };

export const drawModels = latest(
  () => Promise.all(["models", "groups", "replicas"].map((path) => admin("GET", path, path === "replicas" ? {} : { query: filtered("model-filter") }))),
  ([models, groups, state]) => {
    const all = [...groups.groups, ...models.models];
    const shown = $("with-built-in").checked ? all : ownModels(all);
    const total = models.total + groups.total - (all.length - shown.length);
    drawTable("model-table", shown, (entry) => cells(entry, state), { total, keyOf: ({ name, revision }) => [name, revision] });
  },
);

function cells(entry, state) {
  const { kind, name, details, origin } = entry;
  const edit = () => editEntry(entry, (saved) => change("", () => describeSaved("Changed", saved)));
  const buttons = kind === "model" ? modelActions(name, state, change) : origin === "api" ? [action("Edit", name, edit)] : [];
  return [
    kind === "model" ? modelLink(name) : name,
    sourceOf(entry),
    sizeOf(entry),
    originOf(entry),
    workersOf(entry),
    [...replicaLines(name, state), site.isOneMachine ? workersOf(entry) : ""],
    [...buttons, ...(origin === "api" ? [(details.overrides ? resetAction : removeAction)(entry, change)] : [])],
  ];
}

const change = (doing, work) => refreshed(report("model-result", doing, work));

async function refreshed(work) {
  const isDone = await work;
  await report("models-problem", "", drawModels);
  return isDone;
}

const offerQuantizations = latest(
  async (source) => {
    if (!HUB_NAME.test(source) || source.toLowerCase().endsWith(".gguf")) return { quantizations: [] };
    $("quantizations").replaceChildren(make("p", { class: "none" }, "Asking the hub…"));
    return admin("GET", "quantizations", { query: { source } }).catch((error) => ({ problem: problemOf(error) }));
  },
  ({ quantizations, problem }, source) => {
    if (!quantizations?.length) return $("quantizations").replaceChildren(...(problem ? [make("p", { class: "bad", role: "alert" }, problem)] : []));
    const typed = source.replace(/^hf:|^https:/i, "").split(":")[1]?.toUpperCase();
    const fitting = quantizations.filter((each) => each.fits);
    const usual = fitting.find((each) => each.tag === "Q4_K_M") ?? fitting.at(-1);
    const chosen = typed && typed !== "LATEST" ? quantizations.find((each) => each.tag.toUpperCase() === typed) : usual;
    const options = quantizations.map((each) => quantizationOption(each, each === chosen));
    if (chosen) suggestName(chosen.name);
    return $("quantizations").replaceChildren(make("fieldset", {}, make("legend", {}, "Quantization, with an estimate of its fit"), ...options));
  },
);

function quantizationOption({ tag, name, source, size_bytes: bytes, fits }, checked) {
  const input = make("input", { type: "radio", name: "quantization", value: source, checked });
  input.addEventListener("change", () => suggestName(name));
  return make("label", {}, input, make("b", {}, tag), make("span", {}, size(bytes)), make("span", { class: fits ? "none" : "bad" }, PLACES[fits]));
}

function suggestName(name) {
  if (["", adding.suggestedName].includes(field("name").value)) field("name").value = name;
  adding.suggestedName = name;
}

field("source").addEventListener("input", () => {
  clearTimeout(adding.timer);
  suggestName("");
  offerQuantizations(""); // a choice for the previous text must not be submitted
  adding.timer = setTimeout(() => offerQuantizations(field("source").value.trim()), TYPING_MS);
});
form.addEventListener("reset", () => {
  clearTimeout(adding.timer);
  offerQuantizations("");
});
onSubmit("model-form", () => {
  const [name, source, preset, base, models] = ["name", "source", "preset", "base", "models"].map((each) => field(each).value.trim());
  const add = async () => {
    const similar = await admin("GET", "models", { query: { contains: name, limit: MAX_ROWS } });
    const isTaken = similar.models.some((each) => each.name === name && !["api", "built-in"].includes(each.origin));
    if (isTaken) throw new CallError(`A model from a folder or file has the name ${name}.`, 409, "name");
    const chosen = form.querySelector("[name=quantization]:checked")?.value;
    const settings = { ...withoutEmpty({ source: chosen ?? source, preset, base, models: listOf(models) }), ...jsonIn(field("more")) };
    const added = await admin("PUT", models ? "groups" : "models", { name, body: { settings } });
    return [...describeSaved("Added", added), ...(models ? [] : [make("span", {}, "Open ", modelLink(name), " to load it.")])];
  };
  return refreshed(submit(form, "model-result", `Adding ${name}`, add));
});
$("with-built-in").addEventListener("change", () => report("models-problem", "", drawModels));
onFilter("model-filter", "models-problem", drawModels);
