// Renders recent requests and cluster events, and explains the routing of one request.

import { call, problemOf } from "./api.js";
import { $, make, requestIdButton, syncChildren } from "./dom.js";
import { clock, seconds, shortLabels, words } from "./format.js";
import { site } from "./site.js";

const MODEL_LABEL = 26; // characters of a model name in a request's row

export function drawRequests({ told: requests, models }) {
  const isOpen = Array.isArray(requests);
  $("request-list").hidden = !isOpen;
  $("no-requests").textContent = isOpen ? (requests.length ? "" : "None yet.") : "Only operators can see individual requests.";
  if (!isOpen) return;
  const labels = shortLabels([...models, ...requests.map(([, , model]) => model)], MODEL_LABEL);
  syncChildren($("request-list"), requests.map((request) => [labels.get(request[2]), ...request]), requestRow);
}

function requestRow([label, at, id, model, worker, action, wait, reason, costs, error]) {
  const others = costs.slice(1, 4).map(([name, cost]) => `${name} ${seconds(cost)}`);
  const cost = costs.length ? ` Cost: ${seconds(costs[0][1])}${others.length ? `; ${others.join(", ")}` : ""}.` : "";
  const how = make("span", { class: worker && !error ? "none" : "bad" }, ` ${site.isOneMachine && action === "serve" ? "warm" : words(action || "queued")}`);
  const routing = reason && !site.isOneMachine ? `${reason}.${cost}` : "";
  return make(
    "li", {},
    make("time", {}, clock(at)),
    requestIdButton(id, () => explain(id, error ? [make("p", { class: "bad" }, error)] : [])),
    make("span", { class: "model", title: model }, label),
    make("span", { class: "worker" }, site.isOneMachine ? "" : worker, how),
    make("span", { class: "wait" }, worker && wait >= 0 ? seconds(wait) : ""),
    make("p", { class: error ? "why bad" : "why" }, error || routing),
  );
}

export function drawEvents({ happened: events }) {
  $("no-events").hidden = events.length > 0;
  const line = ([at, text, isBad]) => make("li", { class: isBad && "bad" }, make("time", {}, clock(at)), text);
  syncChildren($("event-list"), events.toReversed(), line);
}

// --- one request ----------------------------------------------------------------------------------------------------------

/** Open a dialog with the scheduler's decisions for one request, after the elements in `details`. */
export async function explain(id, details = []) {
  const body = await call(`explain?${new URLSearchParams({ request_id: id })}`)
    .then((response) => response.json())
    .catch((error) => ({ problem: error.status === 403 ? "Only operators can see routing decisions." : problemOf(error) }));
  $("explained-id").textContent = id;
  $("explanation").replaceChildren(...details, ...(site.isOneMachine ? describeRun(body, details) : describeRouting(body)));
  $("explained").showModal();
}

const OUTCOMES = { HIT: "the model was ready", COLD_START: "the model had to be loaded", JOIN: "the request joined a load in progress", REFUSED: "the request was rejected" };

const outcomeOf = (outcome) => OUTCOMES[outcome.replace("CACHE_RESULT_", "")];
const paragraphs = (lines) => lines.filter(Boolean).map((line) => make("p", {}, line));
const describeRouting = ({ problem, decisions }) => (problem ? paragraphs([problem]) : decisions.flatMap(describeDecision));

/** Say only how the request found its model and the prompt cache, as one machine has no choice to explain. */
function describeRun({ decisions = [] }, details) {
  const last = decisions.at(-1);
  const found = last && outcomeOf(last.outcome);
  const lines = paragraphs([found && `At its start, ${found}.`, ...cacheLines(last?.prompt_cache)]);
  return lines.length || details.length ? lines : paragraphs(["The History page has this request once it has ended."]);
}

function cacheLines(use) {
  return [
    use && `Prompt cache: ${use.cached_tokens.toLocaleString("en")} of ${use.prompt_tokens.toLocaleString("en")} tokens were cached.`,
    use?.miss && `About ${use.miss.tokens.toLocaleString("en")} were recomputed in ${seconds(use.miss.lost_s)}, because ${use.miss.why}.`,
  ];
}

function describeDecision({ decided_at: at, request, response, refusal, considered, outcome, waited_s: waited, passed_over: passed, prompt_cache: use }) {
  const found = outcomeOf(outcome);
  const lines = [
    `${clock(at)}: ${request.model_required}, priority ${request.priority}.${waited ? ` Queued for ${seconds(waited)}.` : ""}`,
    response ? `${response.worker_id}, estimated start in ${seconds(response.estimated_wait_time)}: ${response.reason}.` : `Rejected: ${refusal.message}`,
    ...passed.map((each) => `Skipped ${each.worker_id}: ${each.why}.`),
    response && (found ? `Outcome: ${found}.` : "The worker has not reported the outcome yet."),
    ...cacheLines(use),
  ];
  return [...paragraphs(lines), ...(considered.length ? [consideredTable(considered)] : [])];
}

function consideredTable(considered) {
  const terms = [
    ["Slot wait", "queue_s"], ["Load", "load_s"], ["Memory wait", "memory_s"], ["Eviction", "eviction_s"], ["Work ahead", "ahead_s"], ["Prefill", "first_token_s"],
    ["Response", "answer_s"], ["Batch", "batch_s"], ["Displacement", "displacement_s"], ["Later turns", "later_turns_s"], ["Crowding", "crowding_s"], ["Saved for others", "reuse_s"],
  ];
  const parts = terms.filter(([, part]) => considered.some(({ cost }) => cost?.[part]));
  const hasTiers = considered.some(({ tier }) => tier);
  const heads = ["Worker", "Model state", ...(hasTiers ? ["Tier"] : []), "Slots", "Queue", ...parts.map(([name]) => name), "Total"];
  const row = ({ worker_id: name, phase, tier, busy_slots: busy, slots, queue_depth: queue, cost }) => {
    const there = phase.replace("MODEL_PHASE_", "").toLowerCase().replace("unspecified", "absent");
    const costs = parts.map(([, part]) => (cost ? seconds(cost[part]) : "–"));
    const total = cost ? seconds(parts.reduce((sum, [, part]) => sum + (part === "reuse_s" ? -cost[part] : cost[part]), 0)) : "–";
    return make("tr", {}, make("th", { scope: "row" }, name), ...[there, ...(hasTiers ? [tier || "–"] : []), `${busy}/${slots}`, queue, ...costs, total].map((text) => make("td", {}, String(text))));
  };
  const table = make("table", { id: "considered" }, make("thead", {}, make("tr", {}, ...heads.map((name) => make("th", { scope: "col" }, name)))));
  table.append(make("tbody", {}, ...considered.map(row)));
  return make("div", { class: "scroll", role: "region", "aria-label": "Candidate workers", tabindex: "0" }, table);
}

$("close").addEventListener("click", () => $("explained").close());
