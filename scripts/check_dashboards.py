"""Type-check the dashboards against Grafana's own schema. The argument is a folder for the tools, which npm installs at the first run."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

DASHBOARDS: Final = Path(__file__).parent.parent / "deploy/grafana/dashboards"
PACKAGES: Final = ("@grafana/schema@13.2.3", "typescript@7.1.2")
PANEL_TYPES: Final = {"stat": "Stat", "state-timeline": "StateTimeline", "table": "Table", "text": "Text", "timeseries": "TimeSeries"}
# The schema has enums where JSON has their values. Its generic types lack the fields of Prometheus's queries and variables.
PREAMBLE: Final = """
import type * as grafana from "@grafana/schema";
type Json<T> = T extends string ? `${T}` : T extends readonly (infer E)[] ? Json<E>[]
  : T extends object ? { [K in keyof T]: Json<T[K]> } : T;
type Sparse<T> = Partial<Json<T>>;
type Dashboard = Omit<Json<grafana.Dashboard>, "annotations" | "panels" | "templating">;
type Annotation = Json<grafana.AnnotationQuery>
  & Record<"expr" | "step" | "tagKeys" | "textFormat" | "titleFormat" | "useValueForTime", unknown>;
type Variable = Json<grafana.VariableModel> & { definition?: string };
"""


def statements(dashboard: dict[str, Any]) -> Iterator[str]:
    """Yield a TypeScript statement for each part of a dashboard, which fails to compile if that part does not fit its type."""
    parts = [({name: value for name, value in dashboard.items() if name not in ("annotations", "panels", "templating")}, "Dashboard")]
    parts += [(each, "Annotation") for each in dashboard["annotations"]["list"]]
    parts += [(each, "Variable") for each in dashboard["templating"]["list"]]
    for panel in dashboard["panels"]:
        if panel["type"] == "row":
            parts.append((panel, "Json<grafana.RowPanel>"))
            continue
        module = PANEL_TYPES[panel["type"]]
        parts += [(panel, "Json<grafana.Panel>"), (panel["options"], f"Sparse<{module}.Options>")]
        if custom := panel.get("fieldConfig", {}).get("defaults", {}).get("custom"):
            parts.append((custom, f"Sparse<{module}.FieldConfig>"))
    for value, kind in parts:
        yield f"({json.dumps(value, indent=1)}) satisfies {kind};"


def source_of(dashboard: dict[str, Any]) -> str:
    root = "@grafana/schema/dist/esm/raw/composable"
    imports = [
        f'import type * as {name} from "{root}/{name.lower()}/panelcfg/x/{name}PanelCfg_types.gen";' for name in PANEL_TYPES.values()
    ]
    return "\n".join([*imports, PREAMBLE, *statements(dashboard)])


def main() -> None:
    tools = Path(sys.argv[1], "-".join(PACKAGES).replace("@", "").replace("/", "-")).absolute()
    compiler = tools / "node_modules/.bin/tsc"
    if not compiler.exists():
        npm = shutil.which("npm") or sys.exit("checking the dashboards needs npm; install Node.js 26")
        install = [npm, "install", "--prefix", str(tools), "--no-audit", "--no-fund", "--loglevel", "error", *PACKAGES]
        subprocess.run(install, check=True, stdout=subprocess.DEVNULL)
    sources = []
    for path in sorted(DASHBOARDS.glob("*.json")):
        sources.append(tools / f"{path.stem}.ts")
        sources[-1].write_text(source_of(json.loads(path.read_text("utf-8"))), "utf-8")
    flags = ["--noEmit", "--skipLibCheck", "--target", "es2023", "--module", "es2022", "--moduleResolution", "bundler"]
    sys.exit(subprocess.run([compiler, *flags, *sources], check=False).returncode)


if __name__ == "__main__":
    main()
