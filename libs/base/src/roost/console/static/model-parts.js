// What the list of models and a model's own page both show. `state` is the response of the route `replicas`.

import { bar, make } from "./dom.js";
import { share, size } from "./format.js";
import { action, admin } from "./manage.js";
import { site } from "./site.js";

const ORIGINS = { api: "database", file: "coordinator's file", worker: "worker's file" };
const WITHOUT_SOURCE = { found: "found on disk", "built-in": "built in", file: "models.toml", worker: "models.toml" };

const under = (table, name) => (Object.hasOwn(table, name) ? table[name] : []);

export const modelLink = (name) => make("a", { href: `#model/${encodeURIComponent(name)}` }, name);

export const originOf = ({ origin }) => ORIGINS[origin] ?? origin;
export const isInUse = (name, state) => under(state.replicas, name).length + under(state.downloads, name).length > 0;

/** Sort loaded models first, and then by name, with numbers in order. */
export function loadedFirst(entries, state) {
  const { compare } = new Intl.Collator([], { numeric: true });
  const rank = ({ name }) => (isInUse(name, state) ? 0 : 1);
  return entries.toSorted((one, next) => rank(one) - rank(next) || compare(one.name, next.name));
}

/** Leave out the built-in models, once the user has others. */
export function ownModels(entries) {
  const own = entries.filter(({ origin }) => origin !== "built-in");
  return own.length ? own : entries;
}

/** Show the size of a model's files, or else of its memory. */
export function sizeOf({ details }) {
  const bytes = details.file_bytes || details.size_bytes;
  return bytes ? make("span", { class: "whole" }, size(bytes)) : "";
}

export function sourceOf({ kind, settings, origin }) {
  if (site.isOneMachine && kind === "model" && !settings.source) return WITHOUT_SOURCE[origin] ?? "own settings"; // in place of "Defined in"
  return kind === "group" ? `group of ${settings.models?.join(", ") ?? "models"}` : String(settings.source ?? "").replace(/^upload:\w+\//, "uploaded ");
}

/** Describe each replica of a model, with the progress of its download. */
export function replicaLines(name, state) {
  const downloads = under(state.downloads, name);
  const replicas = under(state.replicas, name).filter(({ worker }) => !downloads.some((each) => each.worker === worker));
  const download = ({ worker, done_bytes: done, size_bytes: total }) =>
    make("div", {}, `${site.isOneMachine ? "" : `${worker}: `}downloading, ${total ? `${share(done, total)} of ${size(total)}` : size(done)}`, bar([["colour-0", total && done]], total));
  return [...downloads.map(download), ...replicas.map(replicaLine)];
}

function replicaLine({ worker, pinned, is_ready: isReady, replica, gpus }) {
  const where = replica ? `, replica ${replica}${gpus.length ? ` on ${gpus.join(" ")}` : ""}` : "";
  const pin = `${where}${pinned ? " (pinned)" : ""}`;
  if (site.isOneMachine) return make("div", { class: isReady && "state-loaded" }, `${isReady ? "loaded" : "loading"}${pin}`);
  return make("div", {}, `${worker}${isReady ? "" : " (loading)"}${pin}`);
}

/** Build Load or Unload, and Pin or Unpin. `change` runs a command and reports it. */
export function modelActions(model, state, change) {
  const replicas = under(state.replicas, model);
  const button = (label, path, more = {}) => {
    const run = async () => {
      const { workers } = await admin("POST", path, { body: { model, ...more } });
      return [`${label} ${model}: done${workers.length && !site.isOneMachine ? ` on ${workers.join(", ")}` : ""}.`];
    };
    return action(label, model, () => change(`${label} ${model}`, run));
  };
  return [
    replicas.length ? button("Unload", "unload") : button("Load", "load"),
    replicas.some(({ pinned }) => pinned) ? button("Unpin", "unpin") : button("Pin", "load", { pin: true }),
  ];
}

/** Build a button that asks `question`, and then has `change` run `work`. */
function confirmedAction(label, { name, revision }, question, change, work) {
  const button = action(label, name, () => confirm(question) && change(`${label} ${name}`, work));
  button.dataset.revision = revision; // `patch` then replaces the button of an older revision
  return button;
}

export function removeAction(entry, change) {
  const { kind, name, revision } = entry;
  const remove = async () => {
    const query = kind === "model" ? { revision, delete_files: true } : { revision };
    const { warnings, freed_bytes: freed } = await admin("DELETE", `${kind}s`, { name, query });
    return [`Removed ${name}${freed ? `, which freed ${size(freed)}` : ""}.`, ...warnings];
  };
  const where = site.isOneMachine ? "" : " from every worker";
  const files = kind === "model" ? ", and delete what Roost downloaded for it" : "";
  return confirmedAction("Remove", entry, `Remove ${name}${where}${files}? Its running requests finish.`, change, remove);
}

/** Build the button that drops the settings which lie over a found or built-in model. */
export function resetAction(entry, change) {
  const { name, revision } = entry;
  const reset = async () => [`Reset the settings of ${name}.`, ...(await admin("DELETE", "models", { name, query: { revision } })).warnings];
  return confirmedAction("Reset settings", entry, `Reset the settings of ${name}?`, change, reset);
}

export function workersOf({ workers = [], refusals = {}, changes = [] }) {
  const reasons = reasonsOf(refusals);
  const failed = changes.find(({ stage }) => stage === "failed");
  if (failed) {
    const lines = [site.isOneMachine ? failed.error : `On ${failed.worker}: ${failed.error}`, "The previous settings still serve.", ...failed.previous];
    return make("details", {}, make("summary", { class: "bad" }, "change failed"), ...lines.map((line) => make("p", {}, line)));
  }
  if (site.isOneMachine) return reasons.length ? make("p", { class: "bad" }, reasons[0]) : "";
  if (!reasons.length) return workers.length ? `${workers.length} of ${workers.length}` : "";
  const summary = make("summary", { class: workers.length ? false : "bad" }, `${workers.length} of ${workers.length + Object.keys(refusals).length}`);
  return make("details", {}, summary, ...reasons.map((reason) => make("p", {}, reason)));
}

function reasonsOf(refusals) {
  if (site.isOneMachine) return Object.values(refusals).map((why) => `It cannot run: ${why}`);
  const byReason = new Map();
  for (const [worker, why] of Object.entries(refusals)) byReason.set(why, [...(byReason.get(why) ?? []), worker]);
  return [...byReason].map(([why, workers]) => `Not on ${workers.join(", ")}: ${why}`);
}

export function describeSaved(verb, { kind, name, workers = [], refusals = {}, changes = [], warnings }) {
  const served = workers.length ? `Can serve it: ${workers.join(", ")}.` : "No connected worker can serve it.";
  const restart = site.isOneMachine ? "It restarts." : "Its replicas restart one at a time.";
  const restarting = changes.length ? [`${restart} If that fails, this page says so.`] : [];
  return [`${verb} ${name}.`, ...(kind === "model" && !site.isOneMachine ? [served] : []), ...reasonsOf(refusals), ...restarting, ...warnings];
}
