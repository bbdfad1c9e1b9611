"""The dashboard to which alerts link: the sections of the manual that the rules name, each in a panel with the rules' number."""

import re
from pathlib import Path
from typing import Final, NamedTuple

import yaml
from dashboards.panels import Dashboard, Panel, PanelKind, Row

_ROOT: Final = Path(__file__).parents[2]
_LINK: Final = re.compile(r"\[([^\]]+)\]\((?!https?:)([^)]+)\)")
_ROW_NUMBER: Final = 1000  # above those of the panels
_LINE_CHARACTERS: Final = 150
LINK: Final = "/d/roost-remedies?viewPanel="


class Remedy(NamedTuple):
    """`place` is the section's page and anchor."""

    number: int
    place: str
    alerts: list[str]

    def section(self) -> tuple[str, str]:
        """Return the section's title and its text."""
        page, _, anchor = self.place.partition("#")
        for part in (_ROOT / page).read_text("utf-8").split("\n## ")[1:]:
            title, _, text = part.partition("\n")
            if re.sub(r"[^a-z0-9 -]", "", title.lower()).replace(" ", "-") == anchor:
                return title, text.strip()
        raise LookupError(f"{self.place} does not exist")


def _read_remedies() -> dict[str, Remedy]:
    files = [yaml.safe_load(path.read_text("utf-8")) for path in sorted(_ROOT.glob("deploy/prometheus/rules/*.rules.yml"))]
    rules = [rule for file in files for group in file["groups"] for rule in group["rules"] if "alert" in rule]
    by_number: dict[int, Remedy] = {}
    for rule in rules:
        place = rule["annotations"]["runbook_url"]
        number = int(rule["annotations"]["remedy_url"].rpartition(LINK)[2])
        remedy = by_number.setdefault(number, Remedy(number, place, []))
        if remedy.place != place:
            raise ValueError(f"{rule['alert']} links to panel {number}, which shows {remedy.place}")
        remedy.alerts.append(rule["alert"])
    return {each.place: each for each in by_number.values()}


REMEDIES: Final = _read_remedies()


def _panel(remedy: Remedy) -> Panel:
    page = remedy.place.partition("#")[0]

    def relinked(link: re.Match[str]) -> str:
        """Grafana has only these sections, so a link to anything else becomes its file's name."""
        file, mark, anchor = link[2].partition("#")
        path = (_ROOT / page).parent.joinpath(file).resolve().relative_to(_ROOT.resolve()).as_posix() if file else page
        other = REMEDIES.get(f"{path}{mark}{anchor}")
        return f"{link[1]} ({path})" if other is None else f"[{link[1]}]({LINK}{other.number})"

    title, text = remedy.section()
    text = _LINK.sub(relinked, text)
    height = 3 + sum(1 + len(line) // _LINE_CHARACTERS for line in text.splitlines() if line)
    return Panel(title, f"From {remedy.place}.", "", (), PanelKind.TEXT, text=text, width=24, height=height, number=remedy.number)


DASHBOARD: Final = Dashboard(
    "remedies",
    "Roost remedies",
    "What to do about each alert, from the manual.",
    (Row("What to do", tuple(map(_panel, REMEDIES.values())), _ROW_NUMBER),),
)
