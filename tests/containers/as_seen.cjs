// Prints what a person would see in a stat or a table panel. Grafana's own @grafana/data applies the panel's settings; the frames and
// the list of field options stand in for Grafana's server. Reads {panel, results} as JSON, with the samples of each query.
const grafana = require("@grafana/data");
globalThis.window = globalThis; // after the import, whose React parts would take this for a browser
globalThis.navigator ??= { languages: ["en"] };
const { lastValueFrom } = require("rxjs");

const theme = grafana.createTheme();
const option = (id) => ({ id, path: id, name: id, process: (value) => value, shouldApply: () => true });
const registry = new grafana.FieldConfigOptionsRegistry(() => ["unit", "decimals", "noValue", "mappings", "thresholds", "color"].map(option));
grafana.standardTransformersRegistry.setInit(() =>
  ["filterFieldsByNameTransformer", "organizeFieldsTransformer"].map((name) => {
    const transformer = grafana.standardTransformers[name];
    return { id: transformer.id, name, transformation: () => Promise.resolve(transformer) };
  }),
);

function framesOf({ refId, format, legendFormat }, samples) {
  const time = { name: "Time", type: "time", values: samples.map(() => 0) };
  if (format !== "table") {
    const value = ({ value }) => ({ name: "Value", type: "number", values: [value], config: { displayNameFromDS: legendFormat } });
    return samples.map((sample) => grafana.toDataFrame({ refId, fields: [{ ...time, values: [0] }, value(sample)] }));
  }
  const names = [...new Set(samples.flatMap(({ labels }) => Object.keys(labels)))].sort();
  const columns = names.map((name) => ({ name, type: "string", values: samples.map(({ labels }) => labels[name]) }));
  const values = { name: "Value", type: "number", values: samples.map(({ value }) => value) };
  return samples.length ? [grafana.toDataFrame({ refId, fields: [time, ...columns, values] })] : [];
}

function seen(display) {
  const colour = ["green", "orange", "red"].find((name) => theme.visualization.getColorByName(name) === display.color);
  return { text: grafana.formattedValueToString(display), colour: colour ?? "plain" };
}

async function main() {
  const { panel, results } = JSON.parse(require("node:fs").readFileSync(0, "utf8"));
  const frames = panel.targets.flatMap((target, index) => framesOf(target, results[index]));
  const transformed = await lastValueFrom(grafana.transformDataFrame(panel.transformations ?? [], frames));
  const shared = { fieldConfig: panel.fieldConfig, theme, replaceVariables: (text) => text };
  const data = grafana.applyFieldOverrides({ ...shared, data: transformed, fieldConfigRegistry: registry });
  if (panel.type === "stat") {
    return grafana.getFieldDisplayValues({ ...shared, data, reduceOptions: panel.options.reduceOptions }).map(({ display }) => seen(display));
  }
  const row = (frame, at) => Object.fromEntries(frame.fields.map((field) => [field.name, seen(field.display(field.values[at])).text]));
  return data.flatMap((frame) => Array.from({ length: frame.length }, (_, at) => row(frame, at)));
}

main().then((shown) => process.stdout.write(JSON.stringify(shown), () => process.exit(0)));
