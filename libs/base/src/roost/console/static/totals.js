// Renders the cluster's totals: request rate, model cache hit rate, errors, time to first token, and load.

import { $, make, syncChildren, tile } from "./dom.js";
import { count, failureShare, isHealthy, statusCounts, seconds, share, words } from "./format.js";

const WINDOW = 120; // frames shown in the sparkline
const RECENT = 10; // frames that a scheduler's rate is averaged over
const REJECTIONS_S = 60; // window of a scheduler's rejection rate; shorter while the page has been open for less

let history = [];

/** Keep a frame's counters, from which rates are computed. A scheduler's restart resets its counters, so the history starts again. */
export function remember({ at, totals }) {
  const before = history.at(-1)?.totals.scheduling;
  const hasRestarted = before && (totals.scheduling.placed < before.placed || totals.scheduling.rejected < before.rejected);
  history = [...(hasRestarted ? [] : history), { at, totals }].slice(-WINDOW);
}

const requests = (totals) => totals.hits + totals.cold_starts + totals.joins;

function rates() {
  return history.slice(1).map(({ at, totals }, index) => {
    const before = history[index];
    return Math.max(0, requests(totals) - requests(before.totals)) / Math.max(0.001, at - before.at);
  });
}

function sparkline(values) {
  const most = Math.max(1, ...values);
  const last = Math.max(WINDOW / 4, values.length) - 1; // stretch a short history so that it is visible
  const points = values.map((value, index) => `${(100 * index) / last},${19 - (18 * value) / most}`);
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("viewBox", "0 0 100 20");
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  const path = document.createElementNS("http://www.w3.org/2000/svg", "path");
  path.setAttribute("d", points.length > 1 ? `M${points.join("L")}` : "");
  svg.append(path);
  return svg;
}

export function drawTotals({ totals, gateway_console: gatewayConsole }) {
  const scope = totals.traffic ? "this gateway" : "this scheduler";
  $("requests-scope").textContent = `of ${scope}`;
  const tiles = [
    ...(totals.traffic ? gatewayTiles(totals.traffic) : [rateTile(), ...schedulerTiles(totals.scheduling, gatewayConsole)]),
    hitRateTile(totals),
    ["Queued requests", totals.queued + totals.waiting, `${totals.queued} at workers, ${totals.waiting} at ${scope}`],
    ["Live workers", totals.lives.live ?? 0, make("span", { class: !isHealthy(totals.lives) && "bad" }, statusCounts(totals.lives) || "none has joined yet"), `${totals.busy} of ${totals.slots} slots in use`],
  ];
  // Unchanged tiles stay in place, so that the link to the gateway keeps its focus.
  const keys = tiles.map(([name, value, ...note], index) => [index, name, value, note.map((each) => each.outerHTML ?? each)]);
  syncChildren($("totals"), keys, ([index]) => tile(tiles[index]));
}

const perSecond = (rate) => rate.toFixed(rate < 1 ? 2 : rate < 10 ? 1 : 0);

/** Describe the requests that this page has seen in Grafana's window, or all since the start if it has seen none. */
function hitRateTile(totals) {
  const first = history[0].totals;
  const isRecent = requests(totals) > requests(first) && totals.hits >= first.hits;
  const [hits, all] = isRecent ? [totals.hits - first.hits, requests(totals) - requests(first)] : [totals.hits, requests(totals)];
  return ["Model cache hits", share(hits, all), all ? `${hits} of ${isRecent ? `the last ${all}` : `${all} since the start`}` : "no requests yet"];
}

/** Describe the rate that this page has seen, because a scheduler keeps only totals. */
function rateTile() {
  const recent = history.slice(-RECENT - 1);
  const [from, to] = [recent[0], recent.at(-1)];
  const rate = Math.max(0, requests(to.totals) - requests(from.totals)) / (to.at - from.at);
  return ["Request rate", to.at > from.at ? `${perSecond(rate)}/s` : "–", sparkline(rates())];
}

/** Describe what a gateway has measured. The definitions and the window are those of the first row in Grafana. */
function gatewayTiles(traffic) {
  const { window_s: window, finished, errors, first_tokens: measured, token_s: tokenSeconds, prompt_tokens: prompts } = traffic;
  const failed = errors.reduce((sum, [, times]) => sum + times, 0);
  const reasons = errors.map(([reason, times]) => `${times} ${words(reason)}`);
  const mainReason = failed ? [make("span", { class: "bad", title: reasons.join(", ") }, reasons[0], reasons.length > 1 ? ", …" : "")] : [];
  const none = finished ? "not measured" : "no requests";
  return [
    ["Request rate", `${perSecond(finished / window)}/s`, `${finished} in ${window / 60} min at this gateway`],
    ["Failed requests", failed || traffic.served ? failureShare(failed, finished) : "–", finished ? `${failed} of ${finished} failed` : none, ...mainReason],
    ["Time to first token", measured ? seconds(traffic.ttft_mean_s) : "–", measured ? `mean of ${measured}` : none, make("span", {}, measured ? `p95 ${seconds(traffic.ttft_p95_s)}` : "")],
    ["Token speed", tokenSeconds > 0 ? `${perSecond(1 / tokenSeconds)}/s` : "–", tokenSeconds > 0 ? "of one response" : none],
    ["Prompt cache hits", share(traffic.cached_tokens, prompts), prompts ? `of ${count(prompts)} tokens` : none],
  ];
}

/** Describe what a scheduler knows instead: its own rejections. Responses, with their errors and tokens, do not pass through it. */
function schedulerTiles(now, gatewayConsole) {
  const { at } = history.at(-1);
  const first = history.find((each) => at - each.at <= REJECTIONS_S);
  const [rejected, placed] = ["rejected", "placed"].map((name) => (now ? now[name] - first.totals.scheduling[name] : 0));
  const calls = rejected + placed;
  const window = make("span", {}, `this scheduler, last ${Math.round(at - first.at)} s`);
  const where = "the gateway's console";
  return [
    ["Rejection rate", failureShare(rejected, calls), calls ? `${rejected} of ${calls} rejected` : "no requests", window],
    ["Time to first token", "–", "with the failed requests, on ", gatewayConsole ? make("a", { href: gatewayConsole }, where) : where],
  ];
}
