// The Workers page: what holds each worker's memory, with Drain and Restart.

import { $, bar, legendOf, make, patch, syncChildren } from "./dom.js";
import { size } from "./format.js";
import { action, admin, filtered, latest, onFilter, report, reportAction } from "./manage.js";

const COLOURS = 7; // the smaller models share one

export const drawWorkers = latest(
  () => admin("GET", "workers", { query: filtered("worker-filter") }),
  ({ workers, total }) => {
    syncChildren($("worker-list"), workers.map(({ name }) => name), () => make("article"));
    for (const [index, worker] of workers.entries()) patch($("worker-list").children[index], workerParts(worker));
    $("more-workers").textContent = total > workers.length ? `The first ${workers.length} of ${total}.` : total ? "" : "None.";
  },
);

function workerParts({ name, state, busy_slots: busy, slots, queued, device, gpu_remedy: remedy, reach_remedy: unreachable, pools }) {
  const resume = state === "draining";
  const buttons = [
    action(resume ? "Resume" : "Drain", name, () => command(name, { resume })),
    action("Restart", name, () => confirm(`Restart ${name}? After 30 s its requests move to other workers; any that cannot move finish first. Its models are unloaded.`) && command(name, { restart: true })),
  ];
  return [
    make("h3", {}, name),
    make("p", { class: state === "live" ? "none" : "bad" }, `${state} · ${busy} of ${slots} slots in use · ${queued} queued`),
    ...(unreachable ? [make("p", { class: "bad" }, unreachable)] : []),
    make("p", { class: remedy ? "bad" : "none" }, `Device: ${device}${remedy && `. To get it back: ${remedy}.`}`),
    make("div", { class: "actions" }, ...(state === "dead" ? [] : buttons)),
    make("div", { class: "pools" }, ...pools.map(poolBar)),
  ];
}

/** Show what holds the memory of one GPU, or the RAM. */
function poolBar({ name, device, capacity_bytes: capacity, used_bytes: used, other_bytes: other, models }) {
  const ranked = models.toSorted((one, next) => next.size_bytes - one.size_bytes);
  const parts = ranked.slice(0, COLOURS).map((model, rank) => [`colour-${rank}`, model.size_bytes, model.name]);
  const rest = used - parts.reduce((sum, [, bytes]) => sum + bytes, 0);
  if (rest >= 1e6) parts.push([`colour-${COLOURS}`, rest, "other models and servers"]);
  if (other) parts.push(["others", other, "other programs"]);
  const title = make("p", {}, make("b", {}, [name, device].filter(Boolean).join(" · ")), make("span", {}, `${size(used)} of ${size(capacity)}`));
  return make("div", {}, title, bar(parts, capacity + other), legendOf(parts.map(([kind, bytes, label]) => [kind, label, size(bytes)])));
}

async function command(worker, { resume = false, restart = false }) {
  await reportAction("worker-result", `Asking ${worker}`, async () => {
    const { unfinished } = await admin("POST", "drain", { body: { worker, resume, restart } });
    if (resume) return [`${worker} takes requests again.`];
    return [`${worker} takes no new requests, and has ${unfinished} to finish.${restart ? " It then restarts." : ""}`];
  });
  await report("workers-problem", "", drawWorkers);
}

onFilter("worker-filter", "workers-problem", drawWorkers);
