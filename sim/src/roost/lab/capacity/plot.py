"""Draw the waits, rejections and loads of several variants of a cluster."""

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from roost.lab.capacity.history import Outcome


def draw(rows: Sequence[tuple[str, Outcome]], path: Path) -> None:
    """Write a bar chart in the format that the file's suffix names. Raises OSError."""
    figure = Figure(figsize=(10, 1.4 + 0.5 * len(rows)), layout="constrained")
    waits, rejected, loads = figure.subplots(1, 3, sharey=True, width_ratios=(3, 1, 1))
    places, outcomes = range(len(rows)), [outcome for _, outcome in rows]
    for label, share, shift, colour in (("p50", 0.5, -0.2, "#8fd3bf"), ("p95", 0.95, 0.2, "#0b6450")):
        bars = waits.barh([at + shift for at in places], [each.wait_s(share) for each in outcomes], 0.4, label=label, color=colour)
        waits.bar_label(bars, fmt="%.2f", padding=2)
    rejected.bar_label(rejected.barh(places, [each.rejected for each in outcomes], 0.6, color="#b3261e"), padding=2)
    loads.bar_label(loads.barh(places, [each.loads for each in outcomes], 0.6, color="#d9a520"), padding=2)
    for axes, title in ((waits, "Wait (s)"), (rejected, "Rejected"), (loads, "Loads")):
        axes.set_title(title, loc="left")
        axes.set_xlim(0, max(1e-3, axes.get_xlim()[1]) * 1.2)
        axes.set_xticks([])
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    waits.set_yticks(places, [name for name, _ in rows], parse_math=False)
    waits.invert_yaxis()
    figure.legend(loc="outside lower center", ncols=2, frameon=False)
    figure.savefig(path, dpi=120)
