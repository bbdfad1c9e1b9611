// The Running page: the requests that all gateways are serving now, each with Cancel.

import { $, make, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { MAX_ROWS, action, admin, drawTable, latest, onFilter, report, reportAction, withoutEmpty } from "./manage.js";
import { site } from "./site.js";

const PHASES = { waiting: "waiting for a worker", queued: "queued", loading: "loading the model" };

const query = () => withoutEmpty({ key: $("running-key").value.trim(), model: $("running-model").value.trim(), limit: MAX_ROWS });

export const drawRunning = latest(
  () => admin("GET", "running", { query: query() }),
  ({ requests, total, warnings }) => {
    drawTable("running-table", requests, cells, { total, keyOf: (each) => [each.gateway, each.key, each.request_id] });
    patch($("running-warnings"), warnings.map((warning) => make("p", {}, warning)));
  },
);

function cells(request) {
  const { request_id: id, key, model, worker, gateway, phase } = request;
  const cancel = async () => {
    await reportAction("running-result", `Cancelling ${id}`, async () => {
      await admin("POST", "cancel", { body: { request_id: id, key, gateway } });
      return [`Cancelled ${id}.`];
    });
    await report("running-problem", "", drawRunning);
  };
  return [
    make("span", { class: "mono", title: gateway && !site.isOneMachine ? `on the gateway ${gateway}` : false }, id),
    key,
    model,
    worker,
    request.is_background ? "background" : `priority ${request.priority}`,
    site.isOneMachine && phase === "waiting" ? phase : (PHASES[phase] ?? phase),
    make("time", {}, duration(request.age_s)),
    phase === "running" ? "not streamed" : count(request.tokens),
    action("Cancel", id, cancel),
  ];
}

for (const id of ["running-key", "running-model"]) onFilter(id, "running-problem", drawRunning);
