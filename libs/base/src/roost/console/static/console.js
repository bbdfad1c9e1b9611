// Reads the console's stream of frames, each a snapshot of the cluster, and has the other modules render them.

import { CallError, call, eventBatches, problemOf, savedToken } from "./api.js";
import { $ } from "./dom.js";
import { drawPages, setViewer } from "./pages.js";
import { drawPicture } from "./picture.js";
import { drawMap, drawTiers } from "./placement.js";
import { drawPlayground } from "./playground.js";
import { drawEvents, drawRequests } from "./requests.js";
import { site, useOneMachine } from "./site.js";
import { drawTotals, remember } from "./totals.js";

const RETRY_MS = 1000;

const page = { scope: { first: "", last: "" }, paused: false, isSigningIn: false, opened: null };

function setStatus(text, isBad = false) {
  if ($("status").textContent !== text) $("status").textContent = text;
  $("status").classList.toggle("bad", isBad);
}

function draw(frame) {
  if (frame.problem) return setStatus(frame.problem, true);
  remember(frame);
  if (page.paused) return undefined;
  setStatus("live");
  if (!page.isSigningIn) $("sign-in").hidden = true;
  $("shown").hidden = false;
  if (!site.isOneMachine) {
    $("about").textContent = `${frame.who} · scheduled by ${frame.plane === "gossip" ? "gossip" : "the coordinator"} · policy ${frame.policy}`;
    document.title = `Roost: ${frame.who}`;
  }
  $("to-grafana").hidden = !frame.grafana;
  if (frame.grafana) $("to-grafana").href = frame.grafana;
  drawMap(frame, page.scope, show);
  for (const part of [drawPages, drawPicture, drawTotals, drawPlayground, drawTiers, drawRequests, drawEvents]) part(frame);
  return undefined;
}

async function identify(signal) {
  const viewer = await (await call("who", { signal })).json();
  if (viewer.is_one_machine && !site.isOneMachine) useOneMachine();
  $("viewer").textContent = viewer.name ? `${viewer.name} (${viewer.role})` : site.isOneMachine ? "" : `not signed in (${viewer.role})`;
  $("sign-out").hidden = !savedToken();
  $("use-key").hidden = Boolean(viewer.name) || !viewer.has_sign_in;
  setViewer(viewer);
}

function showAccessError(error) {
  $("sign-in").hidden = error.status !== 401;
  $("shown").hidden = $("pages").hidden = true;
  $("viewer").textContent = "";
  $("sign-out").hidden = !savedToken();
  const isFirstVisit = error.status === 401 && !savedToken();
  $("sign-in-error").textContent = isFirstVisit ? "" : "This key or token is unknown, expired or revoked.";
  setStatus(error.status === 401 ? "not signed in" : error.message, !isFirstVisit);
}

async function show(scope) {
  page.scope = scope;
  page.opened?.abort();
  const opened = new AbortController();
  page.opened = opened;
  while (!opened.signal.aborted) {
    try {
      await identify(opened.signal);
      const response = await call(`events?${new URLSearchParams(scope)}`, { signal: opened.signal });
      for await (const frames of eventBatches(response)) draw(frames.at(-1)); // only the latest frame matters
      if (!opened.signal.aborted) setStatus("the server has stopped; reconnecting", true);
    } catch (error) {
      if (opened.signal.aborted) return;
      if (error.status === 401 || error.status === 403) return showAccessError(error);
      setStatus(error instanceof CallError && !error.status ? "the server is not responding; reconnecting" : problemOf(error), true);
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** Sign in with the token of a sign-in link, and take it out of the address bar. Return whether the URL had one. */
function takeLinkToken() {
  const token = location.hash.match(/^#token=([\w-]+)$/)?.[1];
  if (!token) return false;
  sessionStorage.removeItem("token");
  localStorage.setItem("token", token);
  history.replaceState(null, "", location.pathname);
  return true;
}

$("back").addEventListener("click", () => show({ first: "", last: "" }));
$("pause").addEventListener("click", () => {
  page.paused = !page.paused;
  $("pause").setAttribute("aria-pressed", page.paused);
  setStatus(page.paused ? "paused" : "live");
});
$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.replace(/[^!-~]/g, "")); // a pasted key may bring spaces
  location.reload(); // nothing that the previous viewer saw stays on the page
});
$("use-key").addEventListener("click", () => {
  page.isSigningIn = true;
  $("sign-in").hidden = false;
  $("token").focus();
});
$("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem("token");
  localStorage.removeItem("token");
  history.replaceState(null, "", location.pathname);
  location.reload();
});
addEventListener("hashchange", () => takeLinkToken() && location.reload());
takeLinkToken();
show(page.scope);
