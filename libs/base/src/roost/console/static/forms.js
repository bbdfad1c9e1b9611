// Forms for the settings of models, groups, keys and tenants. A field is named after its setting, so an error can be shown at it.

import { CallError } from "./api.js";
import { $, make } from "./dom.js";
import { admin, listOf, report } from "./manage.js";
import { site } from "./site.js";

/** The common settings of each kind, as [setting, label, placeholder or choices, type]. */
const FIELDS = {
  model: [
    ["source", "Source", "", "wide"],
    ["aliases", "Aliases", "none", "list"],
    ["limits.context_tokens", "Context (tokens)", "grows as needed"],
    ["limits.parallel", "Parallel requests", "automatic"],
    ["gpus", "GPUs", "automatic"],
    ["min_copies", "Min replicas", "0"],
    ["max_copies", "Max replicas", "any"],
    ["idle_unload_s", "Unload when idle for", "default, 5m or never", "idle"],
    ["workers", "Only these workers", "all", "list"],
    ["request.defaults.temperature", "Default temperature", "the model's", "number"],
  ],
  adapter: [["source", "Source", "", "wide"], ["base", "Base model", ""], ["aliases", "Aliases", "none", "list"]],
  group: [["models", "Models, best first", "", "list"], ["max_wait_s", "Longest wait before the next", "default"]],
  key: [
    ["role", "Role", ["client", "operator"]],
    ["tenant", "Tenant", "none"],
    ["models", "Only these models", "all, or one, two", "list"],
    ["expires", "Expires (UTC)", "never, or 90 days"],
    ["tokens_per_day", "Tokens per day", "any"],
    ["tokens_per_month", "Tokens per month", "any"],
    ["background", "Only background work", "", "flag"],
  ],
  tenant: [["weight", "Weight", "1"], ["at_once", "Requests at once", "any"], ["requests_per_s", "Requests per second", "any"]],
};

const ONE_MACHINE_LABELS = { min_copies: "Keep loaded (1 or 0)" };
const FOR_CLUSTERS = ["max_copies", "workers"];

const mistake = (field, problem) => new CallError(problem, 400, field);

/** Build the fields for a kind of entry, with the values of `settings`. Return them, and the settings that have no field. */
export function fieldsFor(kind, settings = {}) {
  const rest = structuredClone(settings);
  const labels = FIELDS[kind].map(([name, label, hint, type]) => {
    const value = take(rest, name.split("."));
    const input = Array.isArray(hint)
      ? make("select", { name }, ...hint.map((choice) => make("option", { selected: choice === value }, choice)))
      : make("input", type === "flag" ? { name, type: "checkbox", checked: value === true } : { name, placeholder: hint, value: textOf(value, type) });
    input.stored = value;
    const text = (site.isOneMachine && ONE_MACHINE_LABELS[name]) || label;
    return make("label", { class: FOR_CLUSTERS.includes(name) ? "for-clusters" : ["wide", "flag"].includes(type) && type }, text, input);
  });
  return { labels, rest };
}

function textOf(value, type) {
  if (type === "idle" && typeof value === "number") return !value ? "never" : value % 60 ? `${value}s` : `${value / 60}m`;
  return [value ?? []].flat().join(", ");
}

function take(table, path) {
  const [key, ...inner] = path;
  const value = inner.length ? table[key] && take(table[key], inner) : table[key];
  if (!inner.length || (table[key] && !Object.keys(table[key]).length)) delete table[key];
  return value;
}

/** Return the settings in a form: those of its field `more`, which is JSON, and over them those of the other fields. */
export function settingsIn(form, kind) {
  const settings = jsonIn(form.elements.more);
  for (const [name, , , type] of FIELDS[kind]) {
    const value = valueIn(form.elements[name], type);
    if (value === undefined) continue;
    const keys = name.split(".");
    const table = keys.slice(0, -1).reduce((outer, key) => Object.assign(outer, { [key]: { ...outer[key] } })[key], settings);
    table[keys.at(-1)] = value;
  }
  return settings;
}

function valueIn(input, type) {
  if (type === "flag") return input.checked || undefined;
  const text = input.value.trim();
  if (text && input.stored !== undefined && input.value === input.defaultValue) return input.stored; // a name may have a comma
  if (type === "number" && text && !Number.isFinite(Number(text))) throw mistake(input.name, "Must be a number, such as 0.7.");
  return !text || text === "automatic" ? undefined : type === "list" ? listOf(text) : type === "number" ? Number(text) : text;
}

/** Return the JSON object in a field, which may be empty or absent. */
export function jsonIn(input) {
  try {
    const value = JSON.parse(input?.value.trim() || "{}");
    if (value?.constructor === Object) return value;
  } catch (error) {
    throw mistake(input.name, `Not valid JSON: ${error.message}`);
  }
  throw mistake(input.name, "Must be a JSON object.");
}

/**
 * Run `work` for a form, and report it in the element `resultId`. An error about a setting is shown at that field, or else at the
 * field `more`. Return whether it succeeded.
 */
export async function submit(form, resultId, doing, work) {
  if (form.ariaBusy === "true") return false;
  form.ariaBusy = "true";
  for (const each of form.querySelectorAll(".field-error")) each.remove();
  for (const each of form.querySelectorAll("[aria-invalid]")) each.ariaInvalid = null;
  let isValid = true;
  const isDone = await report(resultId, doing, async () => {
    try {
      return await work();
    } catch (error) {
      const input = error instanceof CallError && error.field && (form.elements.namedItem(error.field) ?? form.elements.more);
      if (!input || input.closest(".one-machine .for-clusters")) throw error;
      isValid = false;
      showAt(input, withLabel(input, error.message));
      return [];
    }
  });
  form.ariaBusy = null;
  return isDone && isValid;
}

/** Turn "limits.parallel: must be…" into "Parallel requests: must be…". A setting in the JSON field keeps its name. */
function withLabel(input, message) {
  const [setting, ...problem] = message.split(": ");
  const isAboutField = problem.length && `.${setting}`.endsWith(`.${input.name}`);
  return isAboutField ? [input.closest("label").firstChild.textContent.trim(), ...problem].join(": ") : message;
}

function showAt(input, problem) {
  input.after(make("span", { class: "field-error bad", role: "alert" }, problem)); // in the label, so it is read with the field
  input.ariaInvalid = "true";
  input.closest("details")?.setAttribute("open", "");
  input.focus();
}

/** Call `handle` with a form when it is submitted, and empty the form if that returns true. */
export function onSubmit(id, handle) {
  $(id).addEventListener("submit", async (event) => {
    event.preventDefault();
    if (await handle($(id))) $(id).reset();
  });
}

/** Return whether an entry's settings lie over a found or built-in model, which keeps its own source. */
export const liesOverFound = ({ origin, details }) => ["found", "built-in"].includes(origin) || Boolean(details?.overrides);

/** Fill the form `id` with an entry's settings. Its save fails if another operator has changed the entry meanwhile. */
export function editIn(id, entry, onSaved) {
  const { kind, name, settings, revision } = entry;
  const layout = kind === "model" && settings.base ? "adapter" : kind;
  const { labels, rest } = fieldsFor(layout, settings);
  for (const label of labels) label.hidden = liesOverFound(entry) && label.control.name === "source";
  const hasRest = Object.keys(rest).length > 0;
  const more = make("textarea", { name: "more", rows: 5, spellcheck: "false" }, hasRest ? JSON.stringify(rest, null, 2) : "");
  const others = make("details", { open: hasRest }, make("summary", {}, "Other settings"), make("label", {}, "As JSON", more));
  const saveAnyway = make("button", { hidden: true }, "Save anyway"); // for the very edit that was refused
  $(id).replaceChildren(...labels, others, make("button", {}, "Save"), saveAnyway);
  Object.assign($(id), { isEdited: false, ariaBusy: null });
  $(id).oninput = () => {
    $(id).isEdited = true;
    saveAnyway.hidden = true;
  };
  $(id).onsubmit = (event) => {
    event.preventDefault();
    submit($(id), `${id}-result`, "Saving", async () => {
      const body = { settings: settingsIn($(id), layout), revision, force: event.submitter === saveAnyway };
      const saved = await admin("PUT", `${kind}s`, { name, body }).catch((error) => {
        if (error.code !== "change_refused") throw error;
        saveAnyway.hidden = false;
        throw new CallError(error.message.replace(/; --force.*/, "."), error.status);
      });
      return onSaved(saved);
    });
  };
}

/** Edit an entry in a dialog. */
export function editEntry(entry, onSaved) {
  const title = `Edit the ${entry.kind} ${entry.name}`;
  $("editor-title").textContent = title;
  $("editor-form-result").replaceChildren();
  editIn("editor-form", entry, async (saved) => {
    if ($("editor-title").textContent === title) $("editor").close();
    await onSaved(saved);
    // The row has been drawn again, so the browser cannot return to its button.
    if (document.activeElement === document.body) [...document.querySelectorAll("button")].find((each) => each.ariaLabel === `Edit ${entry.name}`)?.focus();
  });
  $("editor").showModal();
  $("editor-form").elements[0].focus();
}

$("editor-close").addEventListener("click", () => $("editor").close());
