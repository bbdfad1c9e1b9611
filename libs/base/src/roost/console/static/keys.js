// The Keys page: create, limit and revoke API keys, and set the tenants' limits.

import { quotaBars } from "./account.js";
import { $, copyButton, make } from "./dom.js";
import { ago } from "./format.js";
import { editEntry, fieldsFor, onSubmit, settingsIn, submit } from "./forms.js";
import { action, admin, drawTable, filtered, latest, onFilter, report } from "./manage.js";

const keyOf = ({ name, revision }) => [name, revision];

export const drawKeys = latest(
  () => Promise.all([admin("GET", "keys", { query: filtered("key-filter") }), admin("GET", "tenants")]),
  ([{ keys, total }, { tenants }]) => {
    drawTable("key-table", keys, keyCells, { total, keyOf });
    drawTable("tenant-table", tenants, tenantCells, { keyOf });
  },
);

function keyCells(key) {
  const { role = "client", tenant = "", models, expires = "never", background } = key.settings;
  const quotas = quotaBars(key);
  return [
    key.name,
    make("code", {}, `${key.details.starts_with}…`),
    background ? `${role}, background` : role,
    tenant,
    models?.join(", ") ?? "all",
    make("time", {}, expires.replace(/T00:00:00Z$/, "").replace(/T(\d\d:\d\d).*/, " $1")),
    quotas.length ? quotas : "no quota",
    key.last_used_at === null ? "unknown" : key.last_used_at ? ago(key.last_used_at) : "no record",
    actions(key, "Revoke"),
  ];
}

function tenantCells(tenant) {
  const settings = Object.entries(tenant.settings).map((setting) => setting.join(" "));
  return [tenant.name, settings.join(", "), tenant.origin === "api" ? actions(tenant, "Remove") : "in the --tenants file"];
}

function actions(entry, removal) {
  const { kind, name, revision } = entry;
  const change = (doing, work) => refreshed(report(`${kind}-result`, doing, work));
  const remove = () => {
    if (!confirm(`${removal} the ${kind} ${name}?`)) return;
    change("Removing", async () => [`The ${kind} ${name} is gone.`, ...(await admin("DELETE", `${kind}s`, { name, query: { revision } })).warnings]);
  };
  const onSaved = ({ warnings }) => change("", () => [`Changed the ${kind} ${name}.`, ...warnings]);
  return [action("Edit", name, () => editEntry(entry, onSaved)), action(removal, name, remove)];
}

async function refreshed(change) {
  const isDone = await change;
  await report("keys-problem", "", drawKeys);
  return isDone;
}

function onCreate(kind, describe) {
  $(`${kind}-form`).lastElementChild.before(...fieldsFor(kind).labels);
  onSubmit(`${kind}-form`, (form) => {
    const name = form.elements.namedItem("name").value.trim();
    const create = async () => {
      const created = await admin("PUT", `${kind}s`, { name, body: { settings: settingsIn(form, kind) } });
      return [...describe(created), ...created.warnings];
    };
    return refreshed(submit(form, `${kind}-result`, "Creating", create));
  });
}

onCreate("key", ({ name, secret }) => {
  const shown = make("code", { id: "secret" }, secret);
  return [`Copy the key ${name} now. It cannot be shown again.`, make("span", {}, shown, " ", copyButton(shown, "the key"))];
});
onCreate("tenant", ({ name }) => [`Added the tenant ${name}.`]);
onFilter("key-filter", "keys-problem", drawKeys);
