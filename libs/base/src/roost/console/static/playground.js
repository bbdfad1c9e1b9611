// The playground: keeps a conversation in this page only, and shows for each turn which worker ran it, why, and how long it took.

import { call, eventBatches, problemOf } from "./api.js";
import { $, make, requestIdButton, syncChildren, tile } from "./dom.js";
import { seconds, shortLabels, words } from "./format.js";
import { explain } from "./requests.js";
import { site } from "./site.js";

const RELIST_S = 30; // how often the list of models is fetched again
const OPTION_LABEL = 40; // characters of a model name in the list
const ACTIONS = { serve: "warm", cold_start: "cold start", migrate: "migration" };
const CACHE_RESULTS = { hit: "already in memory", cold_start: "the model had to be loaded", join: "joined a load in progress" };
const PHASES = { queued: "Queued", loading: "Loading the model", prefill: "Prefill", decode: "Generating" };
const ENDINGS = { stop: "Done.", length: "Done: the token limit was reached." };

const form = { listedFor: "", maxBytes: 0, running: null, messages: [] };

/** Show the playground on a gateway. On a coordinator or sidecar, show where to find one. */
export function drawPlayground({ at, totals, has_playground: isHere, gateway_console: url }) {
  $("playground").hidden = !isHere;
  $("elsewhere").hidden = isHere || Boolean(url);
  $("to-playground").hidden = !isHere && !url;
  $("to-playground").href = `${isHere ? "" : url.split("#")[0]}#playground`;
  const key = `${Math.floor(at / RELIST_S)} ${totals.lives.live} ${location.hash} ${sessionStorage.getItem("token")}`; // a new worker, or another page, may bring models
  if (isHere && key !== form.listedFor) {
    form.listedFor = key;
    listModels();
  }
}

async function listModels() {
  try {
    const { models, max_tokens: maxTokens, max_bytes: maxBytes } = await (await call("playground")).json();
    const chosen = models.includes($("model").value) ? $("model").value : models[0];
    const names = models.toSorted(new Intl.Collator([], { numeric: true }).compare);
    syncChildren($("model"), [...shortLabels(names, OPTION_LABEL)], ([name, label]) => make("option", { value: name, title: name }, label));
    $("model").value = chosen;
    $("max-tokens").max = maxTokens;
    form.maxBytes = maxBytes;
    const limits = `Runs like an API request, and nothing is stored. Up to ${Math.floor(maxBytes / 1024)} KiB and ${maxTokens} tokens.`;
    $("limits").textContent = models.length ? limits : "No model can chat yet.";
    const isNew = $("usable").hidden;
    $("usable").hidden = false;
    if (isNew && location.hash === "#playground") $("prompt").focus(); // the browser could not scroll to a hidden section
  } catch (error) {
    $("limits").textContent = problemOf(error);
    if (error.status === 403) $("usable").hidden = true;
    else form.listedFor = ""; // try again with the next frame
  }
}

function setProgress(text, isBad = false) {
  if ($("progress").textContent !== text) $("progress").textContent = text;
  $("progress").classList.toggle("bad", isBad);
}

/** How each kind of event updates the page and `run`, which holds what is known about the running prompt. */
const ON_EVENT = {
  scheduled(run, event) {
    Object.assign(run, { scheduled: event, worker: event.worker, cache: "" });
    if (event.previous) run.notes.push(`Retried: ${event.previous}.`);
    setProgress(site.isOneMachine ? "Starting…" : `Sent to ${event.worker}…`);
  },
  accepted(run, { cache }) {
    run.cache = cache;
  },
  progress(_run, { phase, ahead, eta_s: eta }) {
    setProgress(`${PHASES[phase] ?? "Waiting"}${ahead ? `, ${ahead} ahead` : ""}${eta >= 1 ? `, about ${seconds(eta)} left` : ""}…`);
  },
  resumed(run, { from, worker, is_migration: isMigration }) {
    run.worker = worker;
    run.notes.push(`${isMigration ? "Migrated" : "Failed over"} from ${from} to ${worker}.`);
  },
  token(run, { text, reasoning, at_s: at }) {
    run.firstTokenAt ??= at;
    run.reasoning.append(reasoning);
    run.response.append(text);
    setProgress("Generating…");
  },
  completed(run, event) {
    Object.assign(run, { completed: event, hasEnded: true });
    setProgress(ENDINGS[event.finish_reason] ?? `Done: ${words(event.finish_reason)}.`);
  },
  error(run, { problem }) {
    run.hasEnded = true;
    setProgress(problem, true);
  },
};

const speedOf = (completed) => (completed?.decode_s > 0 && completed.completion_tokens > 1 ? (completed.completion_tokens - 1) / completed.decode_s : 0);

function turnFigures({ model, scheduled, firstTokenAt, completed }) {
  const speed = speedOf(completed);
  const figures = [
    scheduled?.model || model,
    firstTokenAt !== undefined && `waited ${seconds(firstTokenAt)}`,
    completed && `${completed.cached_tokens} of ${completed.prompt_tokens} prompt tokens cached`,
    speed && `${speed.toFixed(0)} tokens/s`,
  ];
  return figures.filter(Boolean).join(" · ");
}

function drawRun(run) {
  const { scheduled, worker, cache, firstTokenAt, completed, notes } = run;
  run.figures.textContent = turnFigures(run);
  $("routing").hidden = !scheduled;
  if (!scheduled) return;
  const waited = scheduled.waited_for_load;
  const phases = completed && [["queue", completed.queued_s], ["load", completed.load_s], ["prefill", completed.prefill_s]];
  const speed = speedOf(completed);
  const tiles = [
    ...(site.isOneMachine ? [] : [["Worker", worker, `chosen after ${seconds(scheduled.at_s)}`]]),
    ["Action", waited ? "cold start" : ACTIONS[scheduled.action] ?? words(scheduled.action), waited ? "waited for the load" : CACHE_RESULTS[cache] ?? ""],
    ["First token", firstTokenAt === undefined ? "–" : seconds(firstTokenAt), phases?.map(([name, time]) => `${name} ${seconds(time)}`.replaceAll(" ", "\u00a0")).join(", ") ?? ""],
    ["Total", completed ? seconds(completed.at_s) : "–", completed ? `${completed.prompt_tokens} in, ${completed.completion_tokens} out${speed ? `, ${speed.toFixed(0)}\u00a0tokens/s` : ""}` : ""],
  ];
  syncChildren($("figures"), tiles, tile);
  $("reason").textContent = [`Why: ${scheduled.reason}.`, ...notes].join(" ");
  syncChildren($("run-id"), [scheduled.request_id], (id) => requestIdButton(id, () => explain(id)));
}

/** Add a turn to the page, and return what is known about its run. */
function beginTurn(model, prompt) {
  const [reasoning, response, figures] = ["reasoning", "response", "figures"].map((name) => make("p", { class: name }));
  const turn = make("div", { class: "turn" }, make("p", { class: "asked" }, prompt), reasoning, response, figures);
  $("output").append(turn);
  $("output").scrollTop = $("output").scrollHeight;
  return { model, turn, reasoning, response, figures, notes: [], hasEnded: false };
}

/** Keep a turn that has an answer, also a partial one. Otherwise give its prompt back, to send again. */
function endTurn(run, { prompt, chat }) {
  const content = run.response.textContent;
  if (content && chat) form.messages.push({ role: "user", content: prompt }, { role: "assistant", content });
  if (content || run.reasoning.textContent || run.completed) return;
  run.turn.remove();
  $("prompt").value ||= prompt;
}

async function send() {
  const system = $("system").value.trim() ? [{ role: "system", content: $("system").value }] : [];
  const fields = {
    model: $("model").value,
    prompt: $("prompt").value,
    max_tokens: $("max-tokens").valueAsNumber,
    temperature: $("temperature").value ? $("temperature").valueAsNumber : undefined,
    chat: $("chat").checked,
    history: $("chat").checked ? [...system, ...form.messages] : [],
  };
  const body = new TextEncoder().encode(JSON.stringify(fields));
  if (body.length > form.maxBytes) return setProgress(`The conversation has ${body.length} bytes; the limit is ${form.maxBytes}. Start a new chat, or use the API.`, true);
  const run = beginTurn(fields.model, fields.prompt);
  $("prompt").value = "";
  $("new-chat").disabled = true;
  drawRun(run);
  form.running = new AbortController();
  const { signal } = form.running;
  $("send").textContent = "Stop";
  setProgress("Waiting…");
  try {
    const response = await call("playground", { method: "POST", headers: { "Content-Type": "application/json" }, body, signal });
    for await (const events of eventBatches(response)) {
      const output = $("output");
      const isAtEnd = output.scrollTop + output.clientHeight >= output.scrollHeight - 4;
      for (const event of events) ON_EVENT[event.kind](run, event);
      drawRun(run);
      if (isAtEnd) output.scrollTop = output.scrollHeight;
    }
    if (!run.hasEnded) setProgress("The connection closed before the response was complete.", true);
  } catch (error) {
    setProgress(signal.aborted ? "Stopped." : problemOf(error), !signal.aborted);
  }
  endTurn(run, fields);
  form.running = null;
  $("new-chat").disabled = false;
  $("send").textContent = "Send";
  return undefined;
}

$("send").addEventListener("click", (event) => {
  if (!form.running) return;
  event.preventDefault(); // stop even if the form has since been emptied
  form.running.abort();
});
$("new-chat").addEventListener("click", () => {
  form.messages = [];
  $("output").replaceChildren();
  $("routing").hidden = true;
  setProgress("");
  $("prompt").focus();
});
$("prompt-form").addEventListener("submit", (event) => {
  event.preventDefault();
  if (!form.running) send();
});
$("prompt").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("prompt-form").requestSubmit();
});
