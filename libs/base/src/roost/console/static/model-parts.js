// What the list of models and a model's own page both show. `state` is the response of the route `replicas`.

import { bar, make } from "./dom.js";
import { share, size } from "./format.js";
import { action, admin } from "./manage.js";

export const ORIGINS = { api: "database", file: "coordinator's file", worker: "worker's file" };

const under = (table, name) => (Object.hasOwn(table, name) ? table[name] : []);

export const modelLink = (name) => make("a", { href: `#model/${encodeURIComponent(name)}` }, name);

export function sourceOf({ kind, settings }) {
  return kind === "group" ? `group of ${settings.models?.join(", ") ?? "models"}` : String(settings.source ?? "").replace(/^upload:\w+\//, "uploaded ");
}

/** Describe each replica of a model, with the progress of its download. */
export function replicaLines(name, state) {
  const downloads = under(state.downloads, name);
  const replicas = under(state.replicas, name).filter(({ worker }) => !downloads.some((each) => each.worker === worker));
  const download = ({ worker, done_bytes: done, size_bytes: total }) =>
    make("div", {}, `${worker}: downloading, ${total ? `${share(done, total)} of ${size(total)}` : size(done)}`, bar([["colour-0", total && done]], total));
  const replica = ({ worker, pinned, is_ready: isReady }) => make("div", {}, `${worker}${isReady ? "" : " (loading)"}${pinned ? " (pinned)" : ""}`);
  return [...downloads.map(download), ...replicas.map(replica)];
}

/** Build Load or Unload, and Pin or Unpin. `change` runs a command and reports it. */
export function modelActions(model, state, change) {
  const replicas = under(state.replicas, model);
  const button = (label, path, more = {}) => {
    const run = async () => {
      const { workers } = await admin("POST", path, { body: { model, ...more } });
      return [`${label} ${model}: done${workers.length ? ` on ${workers.join(", ")}` : ""}.`];
    };
    return action(label, model, () => change(`${label} ${model}`, run));
  };
  return [
    replicas.length ? button("Unload", "unload") : button("Load", "load"),
    replicas.some(({ pinned }) => pinned) ? button("Unpin", "unpin") : button("Pin", "load", { pin: true }),
  ];
}

export function removeAction({ kind, name, revision }, change) {
  const remove = async () => [`Removed ${name}.`, ...(await admin("DELETE", `${kind}s`, { name, query: { revision } })).warnings];
  const button = action("Remove", name, () => confirm(`Remove ${name} from every worker? Its running requests finish.`) && change(`Removing ${name}`, remove));
  button.dataset.revision = revision; // `patch` then replaces the button of an older revision
  return button;
}

export function workersOf({ workers = [], refusals = {}, changes = [] }) {
  const reasons = reasonsOf(refusals);
  const failed = changes.find(({ stage }) => stage === "failed");
  if (failed) {
    const lines = [`On ${failed.worker}: ${failed.error}`, "The previous settings still serve.", ...failed.previous];
    return make("details", {}, make("summary", { class: "bad" }, "change failed"), ...lines.map((line) => make("p", {}, line)));
  }
  if (!reasons.length) return workers.length ? `${workers.length} of ${workers.length}` : "";
  const summary = make("summary", { class: workers.length ? false : "bad" }, `${workers.length} of ${workers.length + Object.keys(refusals).length}`);
  return make("details", {}, summary, ...reasons.map((reason) => make("p", {}, reason)));
}

function reasonsOf(refusals) {
  const byReason = new Map();
  for (const [worker, why] of Object.entries(refusals)) byReason.set(why, [...(byReason.get(why) ?? []), worker]);
  return [...byReason].map(([why, workers]) => `Not on ${workers.join(", ")}: ${why}`);
}

export function describeSaved(verb, { kind, name, workers = [], refusals = {}, changes = [], warnings }) {
  const served = workers.length ? `Can serve it: ${workers.join(", ")}.` : "No connected worker can serve it.";
  const restarting = changes.length ? ["Its replicas restart one at a time. If that fails, this page says so."] : [];
  return [`${verb} ${name}.`, ...(kind === "model" ? [served] : []), ...reasonsOf(refusals), ...restarting, ...warnings];
}
