// Formats numbers and names for display. No DOM access.

export const seconds = (value) => (value < 0.0005 ? "0 s" : value < 0.9995 ? `${Math.round(value * 1000)} ms` : `${value.toFixed(value < 10 ? 1 : 0)} s`);
export const clock = (at) => new Date(at * 1000).toLocaleTimeString([], { hour12: false });
export const share = (part, whole) => (whole > 0 ? `${Math.round((100 * part) / whole)} %` : "–");
export const size = (bytes) => (bytes >= 1e12 ? `${(bytes / 1e12).toFixed(1)} TB` : bytes >= 1e9 ? `${(bytes / 1e9).toFixed(1)} GB` : bytes && bytes < 1e6 ? `${Math.ceil(bytes / 1e3)} kB` : `${Math.round(bytes / 1e6)} MB`);
export const statusCounts = (counts) => Object.entries(counts).map(([status, count]) => `${count} ${status}`).join(", ");
export const isHealthy = (counts) => !counts.suspect && !counts.unreachable && !counts.dead;
export const count = (number) => number.toLocaleString("en");
export const duration = (value) => (value >= 7200 ? `${(value / 3600).toFixed(1)} h` : value >= 120 ? `${(value / 60).toFixed(1)} min` : seconds(value));
export const words = (code) => code.replaceAll("_", " ");

/** Format a share of failures, which must not be rounded to 0 % or 100 % unless it is exactly that. */
export function failureShare(part, whole) {
  const percent = (100 * part) / whole;
  if (!part || part === whole) return share(part, whole);
  return percent < 0.1 ? "< 0.1 %" : percent > 99.9 ? "> 99.9 %" : `${percent.toFixed(1)} %`;
}

/**
 * Return a Map from each model name to a label of about `limit` characters. A label keeps the parts in which the name differs from
 * similar names, even beyond the limit, and replaces other parts with "…". Different names never get the same label.
 */
export function shortLabels(names, limit) {
  const split = [...new Set(names)].map((name) => [name, name.match(/[-/: ]*[^-/: ]{1,12}|[-/: ]+/gu) ?? []]);
  const all = split.map(([, parts]) => parts);
  const labels = split.map(([name, parts]) => (name.length <= limit ? name : elide(parts, all, limit)));
  const isUnique = (label) => labels.indexOf(label) === labels.lastIndexOf(label);
  return new Map(split.map(([name], index) => [name, isUnique(labels[index]) ? labels[index] : name]));
}

function elide(parts, all, limit) {
  const firstDifference = (other) => parts.findIndex((part, index) => part !== other[index]);
  const kept = new Set(all.filter((other) => other !== parts).map(firstDifference).map((index) => (index < 0 ? parts.length - 1 : index)));
  const label = () => parts.map((part, index) => (kept.has(index) ? part : "…")).join("").replace(/…+[-/: ]*/gu, "…");
  const fits = (index) => {
    if (kept.has(index)) return true;
    kept.add(index);
    return label().length <= limit || kept.size === 1 || !kept.delete(index);
  };
  // Fill the remaining space with the model's family, which follows the publisher's "/", and then with the end of the name.
  const family = Math.max(0, parts.findLastIndex((part) => part.startsWith("/")));
  fits(family);
  fits(parts.length - 1);
  for (let index = family + 1; index < parts.length && fits(index); ) index += 1;
  for (let index = parts.length - 1; index >= 0 && fits(index); ) index -= 1;
  return label();
}


export const moment = (at) => new Date(at * 1000).toLocaleString([], { dateStyle: "short", timeStyle: "medium", hour12: false });

/** Format the time since `at`, in Unix seconds. */
export function ago(at) {
  const minutes = Math.floor((Date.now() / 1000 - at) / 60);
  if (minutes < 60) return minutes < 1 ? "just now" : `${minutes} min ago`;
  return minutes < 48 * 60 ? `${Math.floor(minutes / 60)} h ago` : `${Math.floor(minutes / 1440)} days ago`;
}
