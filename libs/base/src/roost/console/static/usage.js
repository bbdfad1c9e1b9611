// The Usage page: a chart by day, and totals by key, tenant or model.

import { quotaBars } from "./account.js";
import { call } from "./api.js";
import { $, make, styled } from "./dom.js";
import { count, duration } from "./format.js";
import { admin, drawTable, report } from "./manage.js";

const COLOURS = 7; // further names share one
const DAY_MS = 86_400_000;
const REFRESH_MS = 15_000;
const COUNTS = ["requests", "failed", "prompt_tokens", "cached_tokens", "output_tokens"];

const state = { query: "", readAt: 0, rows: [] };
const chosen = () => Object.fromEntries([...new FormData($("usage-form"))].map(([name, value]) => [name, String(value)]));
const amount = (row, measure) => (measure === "tokens" ? row.prompt_tokens + row.output_tokens : row[measure]);

export async function drawUsage() {
  const { since, by, measure } = chosen();
  if (state.query !== `${since} ${by}` || Date.now() - state.readAt > (state.rows.length > 1000 ? REFRESH_MS : 0)) {
    const [{ usage }, quota] = await Promise.all([admin("GET", "usage", { query: { since, by: `day,${by}` } }), admin("GET", "quota")]);
    $("usage-quota").replaceChildren(...quotaBars(quota));
    if (chosen().since !== since || chosen().by !== by) return;
    Object.assign(state, { query: `${since} ${by}`, readAt: Date.now(), rows: usage.map((row) => ({ ...row, name: row[by] || "(none)" })) });
  }
  const totals = new Map();
  for (const row of state.rows) {
    const total = totals.get(row.name) ?? { name: row.name };
    for (const field of [...COUNTS, "busy_s"]) total[field] = (total[field] ?? 0) + row[field];
    totals.set(row.name, total);
  }
  const ranked = [...totals.values()].sort((one, other) => amount(other, measure) - amount(one, measure));
  for (const [rank, total] of ranked.entries()) total.colour = Math.min(rank, COLOURS);
  drawChart(parseInt(since, 10) + 1, measure, totals, ranked);
  drawTable("usage-table", ranked, (total) => [
    make("span", {}, make("i", { class: `swatch colour-${total.colour}` }), total.name),
    ...COUNTS.map((field) => count(total[field])),
    duration(total.busy_s),
  ]);
}

function drawChart(dayCount, measure, totals, ranked) {
  const days = Array.from({ length: dayCount }, (_, index) => new Date(Date.now() - (dayCount - 1 - index) * DAY_MS).toISOString().slice(0, 10));
  const stacks = new Map(days.map((day) => [day, Array(COLOURS + 1).fill(0)]));
  for (const row of state.rows) if (stacks.has(row.day)) stacks.get(row.day)[totals.get(row.name).colour] += amount(row, measure);
  const peak = Math.max(...[...stacks.values()].map((stack) => stack.reduce((sum, part) => sum + part)));
  const text = (value) => (measure === "busy_s" ? duration(value) : `${count(value)} ${measure}`);
  const part = (day, value, colour) =>
    styled(make("i", { class: `colour-${colour}`, title: `${day}, ${colour < COLOURS ? ranked[colour].name : "others"}: ${text(value)}` }), { height: `${(100 * value) / peak}%` });
  $("usage-chart").replaceChildren(...days.map((day) => make("div", {}, ...stacks.get(day).flatMap((value, colour) => (value ? part(day, value, colour) : [])))));
  $("usage-peak").textContent = `Busiest day: ${text(peak)}`;
  $("usage-days").replaceChildren(...[...new Set([days[0], days.at(-1)])].map((day) => make("span", {}, day)));
}

$("usage-form").addEventListener("change", () => report("usage-problem", "", drawUsage));
$("usage-form").addEventListener("submit", (event) => {
  event.preventDefault();
  report("usage-result", "Preparing", async () => {
    const response = await call(`admin/usage?${new URLSearchParams({ since: chosen().since, by: "day,key,tenant,model", format: "csv" })}`);
    const href = URL.createObjectURL(await response.blob());
    make("a", { href, download: "roost-usage.csv" }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
    return [];
  });
});
