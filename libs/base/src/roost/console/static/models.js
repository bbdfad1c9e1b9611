// The Models page: add, change, load, pin and remove the cluster's models, and read their logs.

import { $, make } from "./dom.js";
import { size } from "./format.js";
import { action, admin, drawTable, editEntry, listOf, matching, onSubmit, report, withoutEmpty } from "./manage.js";

const ORIGINS = { api: "database", file: "coordinator's file", worker: "worker's file" };

export async function drawModels() {
  const [{ models }, { groups }, { replicas }] = await Promise.all(["models", "groups", "replicas"].map((path) => admin("GET", path)));
  const loaded = new Map(Object.entries(replicas));
  const entries = matching([...models, ...groups], "model-filter").map((entry) => ({ ...entry, replicas: loaded.get(entry.name) ?? [] }));
  drawTable("model-table", entries, cells);
}

function cells(entry) {
  const { kind, name, settings, details, origin, replicas } = entry;
  const isPinned = replicas.some(({ pinned }) => pinned);
  const onWorkers = [
    replicas.length ? action("Unload", name, () => command("unload", "Unloading", name)) : action("Load", name, () => command("load", "Loading", name)),
    isPinned ? action("Unpin", name, () => command("unpin", "Unpinning", name)) : action("Pin", name, () => command("load", "Pinning", name, { pin: true })),
    action("Logs", name, () => showLogs(name)),
  ];
  const inDatabase = [action("Edit", name, () => editEntry(entry, (saved) => change("", () => describe("Changed", saved)))), action("Remove", name, () => remove(entry))];
  return [
    name,
    kind === "group" ? `group of ${settings.models?.join(", ") ?? "models"}` : String(settings.source ?? "").replace(/^upload:\w+\//, "uploaded "),
    details.size_bytes ? size(details.size_bytes) : "",
    ORIGINS[origin] ?? origin,
    workersOf(entry),
    replicas.map(({ worker, pinned, is_ready: isReady }) => `${worker}${isReady ? "" : " (loading)"}${pinned ? " (pinned)" : ""}`).join(", "),
    [...(kind === "model" ? onWorkers : []), ...(origin === "api" ? inDatabase : [])],
  ];
}

function workersOf({ workers = [], refusals = {}, changes = [] }) {
  const reasons = reasonsOf(refusals);
  const failed = changes.find(({ stage }) => stage === "failed");
  if (failed) {
    const lines = [`On ${failed.worker}: ${failed.error}`, "The previous settings still serve.", ...failed.previous];
    return make("details", {}, make("summary", { class: "bad" }, "change failed"), ...lines.map((line) => make("p", {}, line)));
  }
  if (!reasons.length) return workers.length ? `all ${workers.length}` : "";
  const summary = make("summary", { class: workers.length ? false : "bad" }, `${workers.length} of ${workers.length + Object.keys(refusals).length}`);
  return make("details", {}, summary, ...reasons.map((reason) => make("p", {}, reason)));
}

function reasonsOf(refusals) {
  const byReason = new Map();
  for (const [worker, why] of Object.entries(refusals)) byReason.set(why, [...(byReason.get(why) ?? []), worker]);
  return [...byReason].map(([why, workers]) => `Not on ${workers.join(", ")}: ${why}`);
}

function describe(verb, { kind, name, workers = [], refusals = {}, changes = [], warnings }) {
  const served = workers.length ? `Can serve it: ${workers.join(", ")}.` : "No connected worker can serve it.";
  const restarting = changes.length ? ["Its replicas restart one at a time. If that fails, this page says so."] : [];
  return [`${verb} ${name}.`, ...(kind === "model" ? [served] : []), ...reasonsOf(refusals), ...restarting, ...warnings];
}

async function change(doing, work) {
  const isDone = await report("model-result", doing, work);
  await report("model-result", "", drawModels);
  return isDone;
}

const command = (path, doing, model, more = {}) =>
  change(`${doing} ${model}`, async () => {
    const { workers } = await admin("POST", path, { body: { model, ...more } });
    return [`Done: ${doing.toLowerCase()} ${model}${workers.length ? ` on ${workers.join(", ")}` : ""}.`];
  });

function remove({ kind, name, revision }) {
  if (!confirm(`Remove ${name} from every worker? Its running requests finish.`)) return;
  change(`Removing ${name}`, async () => [`Removed ${name}.`, ...(await admin("DELETE", `${kind}s`, { name, query: { revision } })).warnings]);
}

function showLogs(model) {
  report("model-result", "", async () => {
    const logs = Object.entries((await admin("GET", "logs", { query: { model } })).logs);
    $("explained-id").textContent = `Log of ${model}`;
    const parts = logs.flatMap(([worker, text]) => [make("h3", {}, worker), make("pre", { tabindex: "0" }, text || "No output.")]);
    $("explanation").replaceChildren(...(parts.length ? parts : [make("p", {}, "No worker has started a process for this model.")]));
    $("explained").showModal();
  });
}

onSubmit("model-form", ({ name, source, preset, base, members, more }) =>
  change(`Adding ${name}`, async () => {
    const settings = { ...withoutEmpty({ source, preset, base, models: listOf(members) }), ...JSON.parse(more || "{}") };
    return describe("Added", await admin("PUT", members ? "groups" : "models", { name, body: { settings } }));
  }),
);
$("model-filter").addEventListener("input", () => report("model-result", "", drawModels));
