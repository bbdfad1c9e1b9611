// Switches between the console's pages by the URL's fragment, and keeps the open one current.

import { $ } from "./dom.js";
import { drawHistory } from "./history.js";
import { drawKeys } from "./keys.js";
import { report } from "./manage.js";
import { drawModels } from "./models.js";
import { drawUsage } from "./usage.js";

const REFRESH_MS = 3000;
const PAGES = { models: [drawModels, "model-result"], keys: [drawKeys, "key-result"], usage: [drawUsage, "usage-result"], history: [drawHistory, "history-result"] };

const state = { isEnabled: false, drawnAt: 0, isDrawing: false };

/** Show the page that the URL names. Only a gateway has pages beside the cluster's. */
export async function drawPages({ has_playground: isGateway } = { has_playground: state.isEnabled }) {
  const name = isGateway && Object.hasOwn(PAGES, location.hash.slice(1)) ? location.hash.slice(1) : "cluster";
  state.isEnabled = isGateway;
  $("pages").hidden = !isGateway;
  for (const link of $("pages").children) {
    link.ariaCurrent = link.hash === `#${name}` ? "page" : null;
    $(`${link.hash.slice(1)}-page`).hidden = link.hash !== `#${name}`;
  }
  if (name === "cluster" || state.isDrawing || Date.now() - state.drawnAt < REFRESH_MS) return;
  const [draw, resultId] = PAGES[name];
  state.isDrawing = true;
  const isDrawn = await report(resultId, "", draw);
  Object.assign(state, { isDrawing: false, drawnAt: Date.now() + (isDrawn ? 0 : 10 * REFRESH_MS) });
}

addEventListener("hashchange", () => {
  state.drawnAt = 0;
  drawPages();
});
