"""Draw the GPUs that each system needs."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from matplotlib.figure import Figure

ROOST_COLOUR: Final = "#0b6450"
RIVAL_COLOUR: Final = "#9aa3a8"
TITLES: Final = {
    "arena": "Arena: 27 models",
    "market": "Market: 40, mostly quiet",
    "busy": "Busy: 12, on 24 GB GPUs",
    "heavy": "Heavy: 16, long prompts",
    "chutes": "Chutes: 40, of all rates",
}
NOTE: Final = (
    "Bar: GPUs for 95% good requests, mean of 3 seeds. "
    "In brackets: the mean model's good requests, in which rare models count as much as busy ones."
)
STRICT_NOTE: Final = " Dot: GPUs for 99%, on one seed, if any number is enough."

Result = tuple[float | None, float | None, float]  # the GPUs for each objective, and the mean model's percentage


def draw(results: Mapping[str, Mapping[str, Result]], path: Path) -> None:
    """Write one panel for each traffic, with a bar for each system."""
    figure = Figure(figsize=(13, 3.4), layout="constrained")
    panels = figure.subplots(1, len(results), sharey=True, squeeze=False)[0]
    for axes, (name, systems) in zip(panels, results.items(), strict=True):
        most = max([count or 0 for each in systems.values() for count in each[:2]])
        for place, (system, (gpus, strict_gpus, by_model)) in enumerate(systems.items()):
            axes.barh(place, gpus or 0, 0.6, color=ROOST_COLOUR if system.startswith("Roost") else RIVAL_COLOUR)
            if strict_gpus:
                axes.plot(strict_gpus, place, "o", color="#d9a520", markersize=5)
            label = f"{gpus:g} ({by_model:.0f}%)" if gpus else "never"
            axes.text(max(gpus or 0, strict_gpus or 0) + 0.04 * most, place, label, va="center", fontsize=9)
        axes.set_title(TITLES[name], loc="left", fontsize=10)
        axes.set_xlim(0, 1.5 * most)
        axes.set_xticks([])
        axes.set_yticks(range(len(systems)), list(systems))
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.suptitle("Fewest GPUs (simulated)", x=0.01, ha="left", fontweight="bold")
    has_dots = any(each[1] for systems in results.values() for each in systems.values())
    figure.supxlabel(NOTE + STRICT_NOTE if has_dots else NOTE, fontsize=8)
    figure.savefig(path, dpi=110, metadata={"Software": None})
