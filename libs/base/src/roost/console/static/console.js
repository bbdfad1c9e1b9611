// Reads the console's stream of frames, each a snapshot of the cluster, and has the other modules render them.

import { call, eventBatches } from "./api.js";
import { $ } from "./dom.js";
import { drawPages } from "./pages.js";
import { drawGpus, drawMap, drawTiers } from "./placement.js";
import { drawPlayground } from "./playground.js";
import { drawEvents, drawRequests } from "./requests.js";
import { drawTotals, remember } from "./totals.js";

const RETRY_MS = 1000;

const page = { scope: { first: "", last: "" }, paused: false, opened: null };

function setStatus(text, isBad = false) {
  if ($("status").textContent !== text) $("status").textContent = text;
  $("status").classList.toggle("bad", isBad);
}

function draw(frame) {
  if (frame.problem) return setStatus(frame.problem, true);
  remember(frame);
  if (page.paused) return undefined;
  setStatus("live");
  $("sign-in").hidden = true;
  $("shown").hidden = false;
  $("about").textContent = `${frame.who} · ${frame.plane} mode · policy ${frame.policy}`;
  document.title = `Roost: ${frame.who}`;
  drawMap(frame, page.scope, show);
  for (const part of [drawPages, drawTotals, drawPlayground, drawGpus, drawTiers, drawRequests, drawEvents]) part(frame);
  return undefined;
}

function showAccessError(error) {
  $("sign-in").hidden = error.status !== 401;
  $("shown").hidden = true;
  const isFirstVisit = error.status === 401 && !sessionStorage.getItem("token");
  $("sign-in-error").textContent = isFirstVisit ? "" : error.message;
  setStatus(isFirstVisit ? "not signed in" : error.message, !isFirstVisit);
}

async function show(scope) {
  page.scope = scope;
  page.opened?.abort();
  const opened = (page.opened = new AbortController());
  while (!opened.signal.aborted) {
    try {
      const response = await call(`events?${new URLSearchParams(scope)}`, { signal: opened.signal });
      for await (const frames of eventBatches(response)) draw(frames.at(-1)); // only the latest frame matters
      if (!opened.signal.aborted) setStatus("the server has stopped; reconnecting", true);
    } catch (error) {
      if (opened.signal.aborted) return;
      if (error.status === 401 || error.status === 403) return showAccessError(error);
      setStatus(error.status ? error.message : "the server is not responding; reconnecting", true);
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

$("back").addEventListener("click", () => show({ first: "", last: "" }));
$("pause").addEventListener("click", () => {
  page.paused = !page.paused;
  $("pause").setAttribute("aria-pressed", page.paused);
  setStatus(page.paused ? "paused" : "live");
});
$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value);
  show(page.scope);
});
show(page.scope);
