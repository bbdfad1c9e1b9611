// The History page: a timeline of the models on each worker, their loads and unloads, and past requests.

import { $, bar, legendOf, make, styled } from "./dom.js";
import { count, duration, moment, words } from "./format.js";
import { MAX_ROWS, admin, drawTable, latest, report, withoutEmpty } from "./manage.js";
import { explain } from "./requests.js";
import { site } from "./site.js";

const REASONS = { request: "a request needed it", evicted: "evicted to load", operator: "by command", scheduler: "automatically" };
const PHASES = { queued_s: "queued", load_s: "loading the model", prefill_s: "prefill", decode_s: "decode" };

const PHONE_ROWS = 20; // of past requests on a page, where each takes several lines

const state = { filter: {}, page: "", next: "" };
const NO_NAMES = ["operator", "unnamed"]; // of `roost init`'s certificate, and of a caller without a credential
const why = (row) => (row.reason === "operator" && NO_NAMES.includes(row.detail) ? REASONS.operator : withDetail(row));
const withDetail = ({ event, reason, detail }) => (event === "load_failed" ? detail : `${REASONS[reason] ?? words(reason)}${reason in REASONS ? " " : detail && ": "}${detail}`);

const hasFailed = ({ outcome }) => !["ok", "cancelled"].includes(outcome);
const tokensOf = (each) => `${each.is_estimate ? "about " : ""}${count(each.prompt_tokens)} + ${count(each.output_tokens)}`;
const timeOf = (each) => Object.keys(PHASES).reduce((sum, field) => sum + each[field], 0);

const pageSize = () => (matchMedia("(max-width: 50rem)").matches ? PHONE_ROWS : undefined);

export const drawHistory = latest(
  () => Promise.all([admin("GET", "requests", { query: withoutEmpty({ ...state.filter, page: state.page, limit: pageSize() }) }), drawModels()]),
  ([{ requests, next }]) => {
    drawTable("past-table", requests, requestCells, { classOf: (each) => (hasFailed(each) ? "failed" : "") });
    state.next = next;
    $("older").hidden = !next;
  },
);

function requestCells(each) {
  return [
    make("button", { type: "button", class: "link whole", onclick: () => openRequest(each) }, moment(each.at)),
    each.key,
    each.model || each.asked_model,
    each.worker,
    make("span", { class: hasFailed(each) && "bad" }, words(each.outcome)),
    make("span", { class: "whole" }, tokensOf(each)),
    ...[each.queued_s + each.load_s, timeOf(each)].map((value) => make("span", { class: "whole" }, duration(value))),
  ];
}

function openRequest(each) {
  const facts = [
    ["Outcome", make("span", { class: hasFailed(each) && "bad" }, words(each.outcome))],
    ["Error", each.error && make("span", { class: "bad" }, each.error)],
    ["Arrived", `${moment(each.at)} at ${each.route}${each.is_background ? ", as background work" : ""}`],
    ["Key", [each.key, each.tenant].filter(Boolean).join(" of the tenant ")],
    ["Model", each.model && each.model !== each.asked_model ? `${each.model}, asked for as ${each.asked_model}` : each.asked_model],
    ["Worker", site.isOneMachine ? "" : each.worker],
    ["Tokens", `${tokensOf(each)}, with ${count(each.cached_tokens)} of the prompt cached`],
  ].filter(([, value]) => value);
  const { decode_s: _, ...unsplit } = { ...PHASES, prefill_s: "prefill and decode" }; // a response that is not streamed hides its first token
  const parts = Object.entries(each.output_tokens > 1 && !each.decode_s ? unsplit : PHASES).map(([field, name], rank) => [`colour-${rank}`, each[field], name]);
  const details = [
    make("dl", { class: "facts" }, ...facts.flatMap(([label, value]) => [make("dt", {}, label), make("dd", {}, value)])),
    make("h3", {}, `Where its ${duration(timeOf(each))} went`),
    bar(parts, timeOf(each)),
    legendOf(parts.map(([kind, value, name]) => [kind, name, duration(value)])),
    make("h3", { class: "for-clusters" }, "Routing decision"),
  ];
  explain(each.request_id, details);
}

/** Return the time, model, worker, event and reason of a load or an unload. */
export function eventCells(each) {
  const took = each.seconds ? ` ${["loaded", "woke"].includes(each.event) ? "in" : "after"} ${duration(each.seconds)}` : "";
  return [make("time", {}, moment(each.at)), each.model, each.worker, words(each.event) + took, why(each)];
}

async function drawModels() {
  if ($("timeline-section").hidden) return; // only operators may read it
  const since = $("timeline-since").value;
  const [timeline, { events }] = await Promise.all([admin("GET", "timeline", { query: { since } }), admin("GET", "history", { query: { since, limit: 10 } })]);
  drawTimeline(timeline);
  drawTable("event-table", events, eventCells, { classOf: ({ event }) => (event === "load_failed" ? "failed" : "") });
}

function drawTimeline({ since: asked, until, stays }) {
  const since = Math.max(asked, Math.min(until - 1, ...stays.map((stay) => stay.since - stay.load_s)));
  const percent = (span) => `${(100 * span) / (until - since)}%`;
  const period = (kind, from, to, title) => styled(make("i", { class: kind, title }), { left: percent(Math.max(0, from - since)), width: percent(to - Math.max(from, since)) });
  const lanes = new Map();
  for (const stay of stays) {
    const name = site.isOneMachine ? stay.model : `${stay.worker} · ${stay.model}`;
    if (!lanes.has(name)) lanes.set(name, []);
    if (stay.load_s) lanes.get(name).push(period("loading", stay.since - stay.load_s, stay.since, `loaded in ${duration(stay.load_s)}`));
    lanes.get(name).push(period("ready", stay.since, stay.until, stay.reason ? `until ${moment(stay.until)}: ${why(stay)}` : "still loaded"));
  }
  const names = [...lanes.keys()].sort();
  $("timeline").replaceChildren(...names.slice(0, MAX_ROWS).flatMap((name) => [make("span", { title: name }, name), make("div", {}, ...lanes.get(name))]));
  $("timeline-times").replaceChildren(make("span", {}, moment(since)), make("span", {}, names.length > MAX_ROWS ? `The first ${MAX_ROWS} of ${names.length} rows.` : ""), make("span", {}, "now"));
}

function show(changes) {
  Object.assign(state, changes);
  report("history-problem", "", drawHistory);
}

$("past-form").addEventListener("submit", (event) => {
  event.preventDefault();
  show({ filter: Object.fromEntries([...new FormData($("past-form"))].map(([name, value]) => [name, String(value).trim()])), page: "" });
});
$("older").addEventListener("click", () => show({ page: state.next }));
$("timeline-since").addEventListener("change", () => show({}));
