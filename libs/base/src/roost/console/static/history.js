// The History page: a timeline of the models on each worker, their loads and unloads, and past requests.

import { $, make, styled } from "./dom.js";
import { count, duration, seconds, words } from "./format.js";
import { MAX_ROWS, admin, drawTable, report, withoutEmpty } from "./manage.js";

const REASONS = { request: "a request needed it", evicted: "evicted to load", operator: "by the operator", scheduler: "by the scheduler" };

const state = { filter: {}, page: "", next: "" };
const moment = (at) => new Date(at * 1000).toLocaleString([], { hour12: false });
const NO_NAMES = ["operator", "unnamed"]; // of `roost init`'s certificate, and of a caller without a credential
const why = (row) => (row.reason === "operator" && NO_NAMES.includes(row.detail) ? REASONS.operator : withDetail(row));
const withDetail = ({ event, reason, detail }) => (event === "load_failed" ? detail : `${REASONS[reason] ?? words(reason)}${reason in REASONS ? " " : detail && ": "}${detail}`);

export async function drawHistory() {
  const query = withoutEmpty({ ...state.filter, page: state.page });
  const [{ requests, next }] = await Promise.all([admin("GET", "requests", { query }), drawModels()]);
  drawTable("past-table", requests, (each) => [
    make("span", { title: `${each.route} ${each.request_id}` }, moment(each.at)),
    each.key,
    each.model || each.asked_model,
    each.worker,
    words(each.outcome),
    `${each.is_estimate ? "about " : ""}${count(each.prompt_tokens)} + ${count(each.output_tokens)}`,
    ...[each.queued_s, each.load_s, each.prefill_s, each.decode_s].map(seconds),
  ]);
  state.next = next;
  $("older").hidden = !next;
  return [];
}

async function drawModels() {
  const since = $("timeline-since").value;
  try {
    const [timeline, { events }] = await Promise.all([admin("GET", "timeline", { query: { since } }), admin("GET", "history", { query: { since, limit: 10 } })]);
    drawTimeline(timeline);
    drawTable("event-table", events, (each) => {
      const took = each.seconds ? ` ${["loaded", "woke"].includes(each.event) ? "in" : "after"} ${duration(each.seconds)}` : "";
      return [moment(each.at), each.model, each.worker, words(each.event) + took, why(each)];
    });
  } catch (error) {
    if (error.status !== 403) throw error;
    $("timeline-section").hidden = true; // a client sees only its own requests
  }
}

function drawTimeline({ since: asked, until, stays }) {
  const since = Math.max(asked, Math.min(until - 1, ...stays.map((stay) => stay.since - stay.load_s)));
  const percent = (span) => `${(100 * span) / (until - since)}%`;
  const bar = (kind, from, to, title) => styled(make("i", { class: kind, title }), { left: percent(Math.max(0, from - since)), width: percent(to - Math.max(from, since)) });
  const lanes = new Map();
  for (const stay of stays) {
    const name = `${stay.worker} · ${stay.model}`;
    if (!lanes.has(name)) lanes.set(name, []);
    if (stay.load_s) lanes.get(name).push(bar("loading", stay.since - stay.load_s, stay.since, `loaded in ${duration(stay.load_s)}`));
    lanes.get(name).push(bar("ready", stay.since, stay.until, stay.reason ? `until ${moment(stay.until)}: ${why(stay)}` : "still loaded"));
  }
  const names = [...lanes.keys()].sort();
  $("timeline").replaceChildren(...names.slice(0, MAX_ROWS).flatMap((name) => [make("span", { title: name }, name), make("div", {}, ...lanes.get(name))]));
  $("timeline-times").replaceChildren(make("span", {}, moment(since)), make("span", {}, names.length > MAX_ROWS ? `The first ${MAX_ROWS} of ${names.length} rows.` : ""), make("span", {}, "now"));
  $("timeline-section").hidden = false;
}

function show(changes) {
  Object.assign(state, changes);
  report("history-result", "", drawHistory);
}

$("past-form").addEventListener("submit", (event) => {
  event.preventDefault();
  show({ filter: Object.fromEntries([...new FormData($("past-form"))].map(([name, value]) => [name, value.trim()])), page: "" });
});
$("older").addEventListener("click", () => show({ page: state.next }));
$("timeline-since").addEventListener("change", () => show({}));
