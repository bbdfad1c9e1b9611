// Renders the cluster's totals: request rate, model cache hit rate, errors, time to first token, and load.

import { $, make, syncChildren, tile } from "./dom.js";
import { failureShare, isHealthy, statusCounts, seconds, share, words } from "./format.js";

const WINDOW = 120; // frames shown in the sparkline
const RECENT = 10; // frames that the rate and the hit rate are averaged over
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
  const all = rates();
  const recent = history.slice(-RECENT - 1);
  const [from, to] = [recent[0].totals, totals];
  const recentRequests = requests(to) - requests(from);
  const rate = recent.length > 1 ? Math.max(0, recentRequests) / (recent.at(-1).at - recent[0].at) : -1;
  const scope = totals.traffic ? "this gateway" : "this scheduler";
  $("requests-scope").textContent = `of ${scope}`;
  const tiles = [
    ["Requests per second", rate < 0 ? "–" : rate.toFixed(rate < 10 ? 1 : 0), sparkline(all)],
    ["Model cache hit rate", share(to.hits - from.hits, recentRequests), recentRequests > 0 ? `of the last ${recentRequests}` : "no recent requests"],
    ...(totals.traffic ? gatewayTiles(totals.traffic) : schedulerTiles(totals.scheduling, gatewayConsole)),
    ["Slots in use", `${totals.busy} of ${totals.slots}`, share(totals.busy, totals.slots)],
    ["Queued at workers", totals.queued, ""],
    ["Waiting for a worker", totals.waiting, scope],
    ["Live workers", totals.lives.live ?? 0, make("span", { class: !isHealthy(totals.lives) && "bad" }, statusCounts(totals.lives) || "none has joined yet")],
  ];
  // Unchanged tiles stay in place, so that the link to the gateway keeps its focus.
  const keys = tiles.map(([name, value, ...note], index) => [index, name, value, note.map((each) => each.outerHTML ?? each)]);
  syncChildren($("totals"), keys, ([index]) => tile(tiles[index]));
}

/** Describe the error rate and time to first token (TTFT) that a gateway has measured. */
function gatewayTiles({ window_s: window, finished, errors, first_tokens: measured, ttft_p50_s: median, ttft_p95_s: p95 }) {
  const failed = errors.reduce((sum, [, count]) => sum + count, 0);
  const reasons = errors.map(([reason, count]) => `${count} ${words(reason)}`);
  const scope = make("span", {}, `this gateway, last ${window} s`);
  const mainReason = failed ? [make("span", { class: "bad", title: reasons.join(", ") }, reasons[0], reasons.length > 1 ? ", …" : "")] : [];
  return [
    ["Error rate", failureShare(failed, finished), finished ? `${failed} of ${finished} failed` : "no requests", ...mainReason, scope],
    ["Time to first token", measured ? seconds(median) : "–", measured ? `median of ${measured}; p95 ${seconds(p95)}` : "no requests", scope.cloneNode(true)],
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
    ["Time to first token", "–", "with the error rate, on ", gatewayConsole ? make("a", { href: gatewayConsole }, where) : where],
  ];
}
