// The page of a key's holder: the key's quota, usage and models, and how to call them.

import { $, bar, copyButton, make, patch, syncChildren, tile } from "./dom.js";
import { count } from "./format.js";
import { admin, drawTable } from "./manage.js";

const PERIODS = { tokens_per_day: "today", tokens_per_month: "this month" };
const forShell = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** Show how much of each of a key's quotas is used, such as "132 of 100 today". */
export function quotaBars({ settings, used }) {
  return Object.keys(PERIODS)
    .filter((field) => settings[field])
    .map((field) => {
      const isUsedUp = used[field] >= settings[field];
      const text = `${field in used ? count(used[field]) : "?"} of ${count(settings[field])} ${PERIODS[field]}${isUsedUp ? ": used up" : ""}`;
      const filled = bar([[isUsedUp ? "over" : "colour-0", Math.min(used[field] ?? 0, settings[field])]], settings[field]);
      return make("div", { class: isUsedUp ? "quota bad" : "quota" }, text, filled);
    });
}

export async function drawAccount() {
  const { api, models } = await admin("GET", "account");
  drawTable("own-models", models, (model) => [model.name, model.is_loaded ? "loaded" : "loads at the first request"]);
  const url = `http${api.has_tls ? "s" : ""}://${location.hostname}:${api.port}/v1/chat/completions`;
  const body = { model: (models.find((model) => model.is_loaded) ?? models[0])?.name ?? "MODEL", messages: [{ role: "user", content: "Hello" }] };
  const headers = `-H "Authorization: Bearer $ROOST_API_KEY" -H "Content-Type: application/json"`;
  patch($("curl"), [`curl ${forShell(url)} ${headers} -d ${forShell(JSON.stringify(body))}`]);

  const [quota, { usage }] = await Promise.all([admin("GET", "quota"), admin("GET", "usage", { query: { since: "29d", by: "model" } })]);
  const quotas = quotaBars(quota);
  patch($("own-quota"), quotas.length ? quotas : ["This key has no quota."]);
  const sum = (field) => count(usage.reduce((total, row) => total + row[field], 0));
  const figures = { Requests: "requests", Failed: "failed", "Prompt tokens": "prompt_tokens", "Output tokens": "output_tokens" };
  syncChildren($("own-usage"), Object.entries(figures).map(([name, field]) => [name, sum(field), "last 30 days"]), tile);
}

$("curl").after(copyButton($("curl"), "the command"));
