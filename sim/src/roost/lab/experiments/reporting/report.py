"""Write an experiment's report: Markdown, PNG plots, CSV tables and JSON numbers. The output is deterministic."""

import csv
import json
import math
import re
from collections.abc import Sequence
from dataclasses import asdict, is_dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl

from roost.infra.version import installed_version
from roost.lab.experiments.reporting.result import ExperimentResult, Table
from roost.lab.experiments.run_spec import Setup

mpl.use("agg")  # headless backend; must be set before importing pyplot

from matplotlib import pyplot as plt
from matplotlib.axes import Axes
from matplotlib.ticker import LogLocator, NullFormatter

from roost.lab.experiments.reporting.result import Chart, Figure

FOLDERS = {1: "1-performance", 2: "2-fault-tolerance", 3: "3-evenness", 4: "4-reality", 5: "5-migration", 6: "6-foresight"}
# Okabe and Ito's colour-blind-safe palette, plus dash patterns for greyscale printing.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9")
DASHES = ("-", "--", "-.", ":", (0, (5, 1)), (0, (1, 1)))
STYLE: dict[Any, Any] = {
    "font.family": "sans-serif", "font.size": 10.0, "axes.spines.top": False, "axes.spines.right": False, "axes.grid": True,
    "grid.alpha": 0.3, "legend.frameon": False, "figure.dpi": 110.0,
}  # fmt: skip
PANEL_INCHES = (5.2, 3.6)
_SIGNED_NUMBER = re.compile(r"-|[+-][\d.,]+[\d.,%±× ]*(m?s)?")  # "-" is an empty cell


def write(result: ExperimentResult, setup: Setup, seeds: Sequence[int], command: str, runner_name: str, out: Path) -> Path:
    """Write the folder OUT/N-NAME/ and return the path of its report.md. `runner_name` states what ran the experiment."""
    folder = out / FOLDERS[result.number]
    folder.mkdir(parents=True, exist_ok=True)
    for figure in result.figures:
        draw(figure, folder)
    for number, table in enumerate(result.tables, 1):
        with (folder / f"table-{number}.csv").open("w", encoding="utf-8") as file:
            csv.writer(file, lineterminator="\n").writerows(map(_csv_cell, row) for row in (table.columns, *table.rows))
    setting = result.setting or asdict(setup)
    found = {
        "version": installed_version(),
        "command": command,
        "carried_by": runner_name,
        "seeds": list(seeds),
        "setup": setting,
        "measured": result.measured,
    }
    (folder / "results.json").write_text(json.dumps(_to_json(found), indent=1, allow_nan=False) + "\n", encoding="utf-8")
    report = folder / "report.md"
    report.write_text(_markdown(result, setup, seeds, command, runner_name), encoding="utf-8")
    return report


def _markdown(result: ExperimentResult, setup: Setup, seeds: Sequence[int], command: str, runner_name: str) -> str:
    lines = [f"# Experiment {result.number}: {result.title}", "", f"**{result.question}**", ""]
    origin = f"Generated with `{command}` of Roost {installed_version()}, run by {runner_name}, seeds {_span(seeds)}."
    lines += [f"{origin} {result.setting or describe(setup)}", ""]
    lines += ["## Results", ""]
    for finding in result.findings:
        lines += [f"- *{finding.hypothesis}* **{finding.verdict.value.capitalize()}.** {finding.evidence}"]
    lines += [""]
    for figure in result.figures:
        lines += [f"![{'; '.join(chart.title for chart in figure.charts)}]({figure.name}.png)", "", figure.caption, ""]
    for number, table in enumerate(result.tables, 1):
        lines += [
            f"## {table.title}",
            "",
            *_rows(table),
            "",
            f"Raw data: [table-{number}.csv](table-{number}.csv), [results.json](results.json).",
            "",
        ]
    lines += ["## Limits", "", *(f"- {limit}" for limit in result.limits), ""]
    return "\n".join(lines)


def describe(setup: Setup) -> str:
    """Describe an experiment's cluster and traffic in prose, for the top of its report."""
    cluster = f"{setup.workers} workers with {setup.slots} slots and memory for {setup.places} of {setup.models} models each"
    load = f"{setup.rate:g} requests/s (Poisson) for {setup.duration_s:g} s, Zipf ({setup.zipf:g}) model popularity"
    each = f"{setup.prompt_tokens} prompt and {setup.output_tokens} output tokens each"
    speed = f"a model load takes {setup.load_s:.2f} s, policy {setup.policy}"
    return f"{cluster}; {load}, {each}; {speed}. Runs start with empty caches, and the warm-up is included."


def _span(seeds: Sequence[int]) -> str:
    return f"{seeds[0]}-{seeds[-1]}" if len(seeds) > 1 else str(seeds[0])


def _rows(table: Table) -> list[str]:
    return [f"| {' | '.join(map(_markdown_cell, cells))} |" for cells in (table.columns, ["---"] * len(table.columns), *table.rows)]


def _markdown_cell(text: str) -> str:
    return " ".join(text.replace("|", "\\|").splitlines())


def _csv_cell(text: str) -> str:
    """Put an apostrophe before text that a spreadsheet would run as a formula, such as a trace file named "=1+1"."""
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) and not _SIGNED_NUMBER.fullmatch(text) else text


def _literal(label: str) -> str:
    """Escape a label, in which Matplotlib would read text between dollar signs as a formula."""
    return label.replace("$", r"\$")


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


def draw(figure: Figure, folder: Path) -> Path:
    """Write FOLDER/NAME.png and return its path."""
    count = len(figure.charts)
    with mpl.rc_context(STYLE):
        drawn, panels = plt.subplots(1, count, figsize=(PANEL_INCHES[0] * count, PANEL_INCHES[1]), layout="constrained", squeeze=False)
        for axes, chart in zip(panels[0], figure.charts, strict=True):
            _panel(axes, chart)
        labels = list(dict.fromkeys(_literal(line.label) for chart in figure.charts for line in chart.lines))
        handles, named = panels[0][0].get_legend_handles_labels()
        if labels == named:  # all panels have the same lines, so share one legend
            drawn.legend(
                handles, labels, loc="outside lower center", ncols=min(2, len(labels)) if len(labels) > 3 else len(labels), fontsize=9
            )
        else:
            for axes in panels[0]:
                axes.legend(loc="best", fontsize=9)
        path = folder / f"{figure.name}.png"
        drawn.savefig(path, metadata={"Software": None})
        plt.close(drawn)
    return path


def _panel(axes: Axes, chart: Chart) -> None:
    for number, line in enumerate(chart.lines):
        colour, dash = COLOURS[number % len(COLOURS)], DASHES[number % len(DASHES)]
        style: dict[str, Any] = {"color": colour, "linestyle": dash, "linewidth": 1.8}
        if chart.is_stepped:
            axes.step(line.xs, line.ys, where="post", label=_literal(line.label), **style)
        else:
            axes.plot(line.xs, line.ys, label=_literal(line.label), marker="o" if len(line.xs) <= 12 else None, markersize=4, **style)
        if line.low:
            axes.fill_between(line.xs, line.low, line.high, color=colour, alpha=0.15, linewidth=0)
    axes.set(title=_literal(chart.title), xlabel=chart.x_label, ylabel=chart.y_label, xscale=chart.x_scale, yscale=chart.y_scale)
    low, high = axes.get_ylim()
    for at, text in chart.marks:
        axes.axvline(at, color="#555555", linewidth=1.0, linestyle=":")
        axes.annotate(
            text, (at, 0.02), xycoords=("data", "axes fraction"), xytext=(3, 0), textcoords="offset points", color="#555555", fontsize=8
        )
    axes.set_ylim(0.0 if chart.y_scale == "linear" else low, high)
    for scale, axis in ((chart.x_scale, axes.xaxis), (chart.y_scale, axes.yaxis)):
        if scale == "log":
            axis.set_major_formatter("{x:g}")
            axis.set_minor_formatter(NullFormatter())
            axis.set_major_locator(LogLocator(base=10.0, subs=(1.0, 2.0, 5.0)))
