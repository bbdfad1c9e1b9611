// Renders the picture of the cluster: each machine's GPUs and RAM as bars, with the replicas in them.

import { $, make, patch, styled } from "./dom.js";
import { seconds, share, shortLabels, size } from "./format.js";
import { site } from "./site.js";

const LABEL = 24; // characters of a model name
const CHARACTER_PX = 7.2;
const STALE_S = 3;
const STATES = { idle: "ready", busy: "busy", loading: "loading", overdue: "overdue", waiting: "waiting to load", asleep: "asleep" };
const PROBLEMS = {
  gpu_lost: () => "A GPU is lost.",
  unreachable: () => "No gateway can call it.",
  load_overdue: (model) => `The load of ${model} is overdue.`,
  requests_overdue: (model) => `Overdue requests hold all slots of ${model}.`,
};

export function drawPicture({ machines }) {
  const picture = $(site.isOneMachine ? "overview-memory" : "picture");
  const bars = machines.flatMap((machine) => machine.bars);
  const blocks = bars.flatMap((bar) => bar.blocks);
  const labels = shortLabels(blocks.map(({ name }) => name), LABEL);
  $("with-picture").hidden = !machines.length;
  $("no-models").hidden = blocks.length > 0 || !bars.length || bars.some(({ used }) => used);
  const barPx = () => picture.querySelector(".memory")?.clientWidth ?? 0;
  const draw = (width) => patch(picture, machines.map((machine) => machineCard(machine, labels, width)));
  const knownPx = barPx();
  draw(knownPx);
  if (barPx() !== knownPx) draw(barPx()); // the first bar has only now been laid out
}

function machineCard({ workers, bars }, labels, barPx) {
  const heads = site.isOneMachine ? [] : workers.map(workerHead);
  const problems = workers.flatMap((each) => each.problems.filter(([kind]) => kind in PROBLEMS).map(([kind, model]) => [each.name, PROBLEMS[kind](model)]));
  const notes = problems.map(([name, text]) => make("p", { class: "bad" }, workers.length > 1 ? `${name}: ${text}` : text));
  const nameOf = (block) => labels.get(block.name) + (workers.length > 1 ? ` · ${block.worker}` : "");
  return make("article", {}, make("div", { class: "workers" }, ...heads), ...notes, ...bars.map((bar) => device(bar, nameOf, barPx)));
}

function workerHead({ name, status, age_s: age, busy, slots, queued, budget }) {
  const isWell = ["live", "draining"].includes(status);
  const load = status === "dead" ? [] : [`${busy} of ${slots} slots`, queued && `${queued} queued`, budget && `at most ${size(budget)} in all`];
  const facts = [status, age > STALE_S && `last report ${seconds(age)} ago`, ...load].filter(Boolean).join(" · ");
  return make("div", {}, make("h3", {}, name), make("span", { class: isWell ? "none" : "bad" }, facts));
}

const requestsOf = ({ running, queued }) => (queued ? `${running}+${queued}` : running ? String(running) : "");

function wordsOf({ state, bytes, running, queued, is_pinned: isPinned }) {
  return [STATES[state], bytes && size(bytes), running && `${running} running`, queued && `${queued} queued`, isPinned && "pinned"].filter(Boolean).join(", ");
}

/** Show one GPU or the RAM. A replica that is too narrow for its name is named below the bar. */
function device({ name, device: product, capacity, used, other, utilization, blocks, more }, nameOf, barPx) {
  const named = blocks.reduce((sum, { bytes }) => sum + bytes, 0);
  const whole = Math.max(1, capacity, used, named) + other;
  const part = (attributes, bytes, ...children) => styled(make("span", attributes, ...children), { width: `${(100 * bytes) / whole}%` });
  const fits = (block) => (barPx * block.bytes) / whole >= CHARACTER_PX * (nameOf(block).length + 5); // with space for a count
  const attributesOf = (block) => ({ class: `replica ${block.state}${block.is_pinned ? " pinned" : ""}`, title: `${block.name}: ${wordsOf(block)}` });
  const textOf = (block) => [
    make("span", { class: "name" }, nameOf(block)),
    make("b", { "aria-hidden": "true" }, requestsOf(block)),
    make("span", { class: "read" }, wordsOf(block)),
  ];
  const parts = blocks.filter(({ bytes }) => bytes).map((block) => part(attributesOf(block), block.bytes, ...(fits(block) ? textOf(block) : [])));
  if (used - named >= whole / 1000) parts.push(part({ class: "unnamed", title: `other models and servers: ${size(used - named)}` }, used - named));
  if (other) parts.push(part({ class: "others", title: `other programs: ${size(other)}` }, other));
  const narrow = blocks.filter((block) => !fits(block)).map((block) => make("span", attributesOf(block), ...textOf(block)));
  const facts = [capacity ? `${size(used)} of ${size(capacity)}` : "no memory for models", utilization >= 0 && `${share(utilization, 1)} busy`];
  return make(
    "div", { class: "device" },
    make("p", { title: product }, make("b", {}, name), make("span", { class: "none" }, product)),
    make("div", {}, make("div", { class: "memory" }, ...parts), make("div", { class: "narrow" }, ...narrow, more ? `and ${more} more` : "")),
    make("p", { class: "none" }, ...facts.filter(Boolean).map((text) => make("span", {}, text))),
  );
}
