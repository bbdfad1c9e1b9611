"""Draw the README's plot from the tables in docs/benchmarks.md, so that each figure is written down once."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

from matplotlib.figure import Figure

ROOT: Final = Path(__file__).parents[1]
OURS, PEERS = "#0072B2", "#9A9A9A"


class Panel(NamedTuple):
    """A bar chart of the table column with the heading `column`."""

    column: str
    title: str
    label: str


PANELS: Final = (
    Panel("Mean task", "2 scripted agents, 2 models, memory for 1", "seconds per task"),
    Panel("Computed prompt tokens", "8 traced agents on 2 vLLM servers", "prompt tokens computed"),
)


def read_column(page: str, heading: str) -> dict[str, float]:
    """Return each row's number in the column with this heading."""
    lines = page.splitlines()
    start = next(at for at, line in enumerate(lines) if f"| {heading} |" in line)
    column = _cells(lines[start]).index(heading)
    rows = map(_cells, lines[start + 2 : lines.index("", start)])
    return {row[0]: float(re.sub(r"[^\d.]", "", row[column])) for row in rows}


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")[1:-1]]


def main() -> None:
    page = (ROOT / "docs/benchmarks.md").read_text("utf-8")
    figure = Figure(figsize=(9.0, 1.9), dpi=110, layout="constrained")
    for at, panel in enumerate(PANELS, 1):
        values = read_column(page, panel.column)
        axes = figure.add_subplot(1, len(PANELS), at)
        bars = axes.barh(list(values), list(values.values()), color=[OURS if name == "Roost" else PEERS for name in values], height=0.6)
        axes.bar_label(bars, fmt="{:,.0f}", padding=3)
        axes.set(xlabel=f"{panel.label} (less is better)", xlim=(0, 1.2 * max(values.values())), xticks=[])
        axes.set_title(panel.title, fontsize=11)
        axes.invert_yaxis()
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig(ROOT / "docs/pictures/headline.png", metadata={"Software": None})


if __name__ == "__main__":
    main()
