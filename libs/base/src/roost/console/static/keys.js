// The Keys page: create, limit and revoke API keys, and set the tenants' limits.

import { $, make } from "./dom.js";
import { quotaLines } from "./format.js";
import { action, admin, drawTable, editEntry, listOf, matching, onSubmit, report, withoutEmpty } from "./manage.js";

export async function drawKeys() {
  const [{ keys }, { tenants }] = await Promise.all(["keys", "tenants"].map((path) => admin("GET", path)));
  drawTable("key-table", matching(keys, "key-filter"), (key) => {
    const { role = "client", tenant = "", models, expires } = key.settings;
    return [key.name, make("code", {}, `${key.details.starts_with}…`), role, tenant, models?.join(", ") ?? "all", expires ?? "never", quotaLines(key).join(", ") || "none", actions(key, "Revoke")];
  });
  drawTable("tenant-table", tenants, (tenant) => [
    tenant.name,
    Object.entries(tenant.settings).map((setting) => setting.join(" ")).join(", "),
    tenant.origin === "api" ? actions(tenant, "Remove") : "in the coordinator's file",
  ]);
}

function actions(entry, removal) {
  const { kind, name, revision } = entry;
  const remove = () => {
    if (!confirm(`${removal} the ${kind} ${name}?`)) return;
    change("Removing", async () => [`The ${kind} ${name} is gone.`, ...(await admin("DELETE", `${kind}s`, { name, query: { revision } })).warnings]);
  };
  const onSaved = ({ warnings }) => change("", () => [`Changed the ${kind} ${name}.`, ...warnings]);
  return [action("Edit", name, () => editEntry(entry, onSaved)), action(removal, name, remove)];
}

async function change(doing, work) {
  const isDone = await report("key-result", doing, work);
  await report("key-result", "", drawKeys);
  return isDone;
}

onSubmit("key-form", ({ name, role, tenant, models, expires, ...quotas }) =>
  change("Creating", async () => {
    const settings = withoutEmpty({ role, tenant, models: listOf(models), expires, ...quotas });
    const { secret, warnings } = await admin("PUT", "keys", { name, body: { settings } });
    return [`Copy the key ${name} now. It cannot be shown again.`, make("code", { id: "secret" }, secret), ...warnings];
  }),
);
onSubmit("tenant-form", ({ name, ...limits }) =>
  change("Adding", async () => {
    const settings = withoutEmpty(limits);
    return [`Added the tenant ${name}.`, ...(await admin("PUT", "tenants", { name, body: { settings } })).warnings];
  }),
);
$("key-filter").addEventListener("input", () => report("key-result", "", drawKeys));
