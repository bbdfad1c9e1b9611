// Switches between the console's pages by the URL's fragment, and keeps the open one current.

import { drawAccount } from "./account.js";
import { $ } from "./dom.js";
import { drawHistory } from "./history.js";
import { drawKeys } from "./keys.js";
import { report } from "./manage.js";
import { drawModel } from "./model.js";
import { drawModels } from "./models.js";
import { drawOverview } from "./overview.js";
import { drawRunning } from "./running.js";
import { site } from "./site.js";
import { drawUsage } from "./usage.js";
import { drawWorkers } from "./workers.js";

const AFTER_ERROR_MS = 10_000;
const OPERATOR = ["operator"];
const READERS = ["operator", "client", "monitor", "gateway"];

/** Each page has the elements NAME-page and NAME-problem. */
const PAGES = {
  cluster: { draw: drawOverview, roles: OPERATOR, refreshMs: 2000 }, // its other parts come from the stream of frames
  running: { draw: drawRunning, roles: READERS, refreshMs: 900 },
  models: { draw: drawModels, roles: OPERATOR, refreshMs: 2000 },
  model: { draw: () => drawModel(subject()), roles: OPERATOR, refreshMs: 900 },
  workers: { draw: drawWorkers, roles: OPERATOR, refreshMs: 2000 },
  keys: { draw: drawKeys, roles: OPERATOR, refreshMs: 3000 },
  account: { draw: drawAccount, roles: ["client"], refreshMs: 3000 },
  usage: { draw: drawUsage, roles: READERS, refreshMs: 3000 },
  history: { draw: drawHistory, roles: READERS, refreshMs: 3000 },
};

const state = { role: "", dueAt: 0, drawing: "" };
const exists = (name) => Object.hasOwn(PAGES, name) && name !== (site.isOneMachine ? "workers" : "cluster");
const mayOpen = (name) => exists(name) && PAGES[name].roles.includes(state.role);

function subject() {
  const encoded = location.hash.slice(location.hash.indexOf("/") + 1);
  try {
    return decodeURIComponent(encoded);
  } catch {
    return encoded; // typed by hand, with a plain %
  }
}

/** Offer the pages that the viewer may use. Only a gateway has pages beside the cluster's. */
export function setViewer({ role, has_pages: hasPages }) {
  state.role = hasPages ? role : "";
  for (const link of $("pages").children) link.hidden = link.hash !== "#cluster" && !mayOpen(link.hash.slice(1));
  for (const each of document.querySelectorAll(".for-operators")) each.toggleAttribute("hidden", role !== "operator");
  $("overview").hidden = !mayOpen("cluster");
}

/** Show the page that the URL names. A key's holder starts on their own. */
export async function drawPages() {
  const [asked] = location.hash.slice(1).split("/");
  const name = ["cluster", "playground"].includes(asked) ? "cluster" : ([asked, "account"].find(mayOpen) ?? "cluster");
  $("pages").hidden = !state.role;
  for (const each of Object.keys(PAGES)) $(`${each}-page`).hidden = each !== name;
  for (const link of $("pages").children) link.ariaCurrent = [`#${name}`, `#${name}s`].includes(link.hash) ? "page" : null;
  const place = `${name} ${location.hash}`;
  if (!mayOpen(name) || state.drawing === place || Date.now() < state.dueAt) return;
  state.drawing = place;
  const isDrawn = await report(`${name}-problem`, "", PAGES[name].draw);
  if (state.drawing === place) Object.assign(state, { drawing: "", dueAt: Date.now() + (isDrawn ? PAGES[name].refreshMs : AFTER_ERROR_MS) });
}

addEventListener("hashchange", () => {
  state.dueAt = 0;
  drawPages();
  if (location.hash === "#playground") $("prompt").focus();
});
