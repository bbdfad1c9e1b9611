// The first page of `roost serve`: the user's models, loaded ones first.

import { $ } from "./dom.js";
import { count } from "./format.js";
import { admin, drawTable, latest, report } from "./manage.js";
import { isInUse, loadedFirst, modelActions, modelLink, ownModels, replicaLines, sizeOf } from "./model-parts.js";

const ROWS = 5; // more if more are loaded; the playground must stay near

export const drawOverview = latest(
  () => Promise.all(["models", "replicas"].map((path) => admin("GET", path))),
  ([{ models }, state]) => {
    const loaded = models.filter(({ name }) => isInUse(name, state));
    const others = ownModels(models).filter(({ name }) => !isInUse(name, state));
    const all = loadedFirst([...loaded, ...others], state);
    const shown = all.slice(0, Math.max(ROWS, loaded.length));
    drawTable("overview-table", shown, (entry) => cells(entry, state), { keyOf: ({ name }) => name });
    $("all-models").textContent = all.length > shown.length ? `All ${count(all.length)} models` : "Add a model";
  },
);

function cells(entry, state) {
  const replicas = replicaLines(entry.name, state);
  const [loadOrUnload] = modelActions(entry.name, state, change);
  return [modelLink(entry.name), sizeOf(entry), replicas.length ? replicas : "not loaded", loadOrUnload];
}

async function change(doing, work) {
  await report("overview-result", doing, work);
  await report("cluster-problem", "", drawOverview);
}
