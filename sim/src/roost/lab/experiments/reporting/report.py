"""Write an experiment's report: Markdown, PNG plots, CSV tables and JSON numbers. The output is deterministic."""

from __future__ import annotations

import csv
import io
import json
import math
from collections.abc import Sequence
from dataclasses import asdict, is_dataclass
from pathlib import Path

from roost.lab.experiments.plan import Setup
from roost.lab.experiments.reporting.outcome import ExperimentResult, Table
from roost.lab.experiments.reporting.plots import draw

FOLDERS = {1: "1-performance", 2: "2-fault-tolerance", 3: "3-evenness", 4: "4-reality", 5: "5-migration", 6: "6-foresight"}


def write(outcome: ExperimentResult, setup: Setup, seeds: Sequence[int], command: str, runner_name: str, out: Path) -> Path:
    """Write the folder OUT/N-NAME/ and return the path of its report.md. `runner_name` states what ran the experiment."""
    folder = out / FOLDERS[outcome.number]
    folder.mkdir(parents=True, exist_ok=True)
    for figure in outcome.figures:
        draw(figure, folder)
    for number, table in enumerate(outcome.tables, 1):
        (folder / f"table-{number}.csv").write_text(_csv(table), encoding="utf-8")
    setting = outcome.setting or asdict(setup)
    found = {"command": command, "carried_by": runner_name, "seeds": list(seeds), "setup": setting, "measured": outcome.measured}
    (folder / "results.json").write_text(json.dumps(_to_json(found), indent=1, allow_nan=False) + "\n", encoding="utf-8")
    report = folder / "report.md"
    report.write_text(_markdown(outcome, setup, seeds, command, runner_name), encoding="utf-8")
    return report


def _markdown(outcome: ExperimentResult, setup: Setup, seeds: Sequence[int], command: str, runner_name: str) -> str:
    lines = [f"# Experiment {outcome.number}: {outcome.title}", "", f"**{outcome.question}**", ""]
    lines += [f"Generated with `{command}`, run by {runner_name}, seeds {_span(seeds)}. {outcome.setting or describe(setup)}", ""]
    lines += ["## Results", ""]
    for claim in outcome.claims:
        lines += [f"- *{claim.hypothesis}* **{claim.verdict.value.capitalize()}.** {claim.because}"]
    lines += [""]
    for figure in outcome.figures:
        lines += [f"![{'; '.join(chart.title for chart in figure.charts)}]({figure.name}.png)", "", figure.caption, ""]
    for number, table in enumerate(outcome.tables, 1):
        lines += [
            f"## {table.title}",
            "",
            *_rows(table),
            "",
            f"Raw data: [table-{number}.csv](table-{number}.csv), [results.json](results.json).",
            "",
        ]
    lines += ["## Limits", "", *(f"- {limit}" for limit in outcome.limits), ""]
    return "\n".join(lines)


def describe(setup: Setup) -> str:
    """Describe a cluster and its load in prose."""
    cluster = f"{setup.workers} workers with {setup.slots} slots and memory for {setup.places} of {setup.models} models each"
    load = f"{setup.rate:g} requests/s (Poisson) for {setup.duration_s:g} s, Zipf ({setup.zipf:g}) model popularity"
    each = f"{setup.prompt_tokens} prompt and {setup.output_tokens} output tokens each"
    speed = f"a model load takes {setup.load_s:.2f} s, policy {setup.policy}"
    return f"{cluster}; {load}, {each}; {speed}. Runs start with empty caches, and the warm-up is included."


def _span(seeds: Sequence[int]) -> str:
    return f"{seeds[0]}-{seeds[-1]}" if len(seeds) > 1 else str(seeds[0])


def _rows(table: Table) -> list[str]:
    def row(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cells) + " |"

    return [row(table.columns), row(["---"] * len(table.columns)), *(row(cells) for cells in table.rows)]


def _csv(table: Table) -> str:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(table.columns)
    writer.writerows(table.rows)
    return text.getvalue()


def _to_json(value: object) -> object:
    """Convert a value for JSON: round floats to 4 decimals, and replace NaN and infinity with None."""
    if isinstance(value, float):
        return None if math.isnan(value) or math.isinf(value) else round(value, 4)
    if is_dataclass(value) and not isinstance(value, type):
        return _to_json(asdict(value))
    if isinstance(value, dict):
        return {str(key): _to_json(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(each) for each in value]
    return value
