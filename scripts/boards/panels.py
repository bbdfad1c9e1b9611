"""Describe dashboards as dataclasses, and render them as Grafana JSON (the classic model, at its last version, SCHEMA_VERSION)."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

SCHEMA_VERSION: Final = 42
COLUMNS: Final = 24
DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
Json = dict[str, Any]


class Kind(enum.Enum):
    """A panel's Grafana visualisation type."""

    GRAPH = "timeseries"
    NUMBER = "stat"
    HEATMAP = "heatmap"
    TABLE = "table"


@dataclass(frozen=True, slots=True)
class Query:
    """A PromQL query. `legend` may refer to labels, as in "{{instance}} busy"."""

    expression: str
    legend: str


@dataclass(frozen=True, slots=True)
class Panel:
    """One dashboard panel. `description` explains what it shows and which values are healthy. `unit` is a Grafana unit ID.

    Set `is_stacked` only if the series add up to a whole. `dashed` is a regular expression for the legends to draw dashed, such as limits
    and high quantiles. `steps` are colour thresholds as (lower bound, colour).
    """

    title: str
    says: str
    unit: str
    queries: tuple[Query, ...]
    kind: Kind = Kind.GRAPH
    is_stacked: bool = False
    dashed: str = ""
    steps: tuple[tuple[float | None, str], ...] = ()
    decimals: int | None = None
    most: float | None = None
    if_nothing: str = "nothing yet"
    width: int = 8
    height: int = 8

    @property
    def is_tinted(self) -> bool:
        return bool(self.steps)


@dataclass(frozen=True, slots=True)
class Row:
    """A titled group of panels, laid out left to right and wrapped."""

    title: str
    panels: tuple[Panel, ...]


@dataclass(frozen=True, slots=True)
class Mark:
    """A Grafana annotation: a vertical line on all graphs wherever `expression` has a value."""

    name: str
    expression: str
    colour: str
    text: str


@dataclass(frozen=True, slots=True)
class Variable:
    """A dashboard variable whose options are the values of `label` on `metric`."""

    name: str
    label: str
    metric: str
    says: str


@dataclass(frozen=True, slots=True)
class Board:
    """A Grafana dashboard. `name` sets its file name and its UID."""

    name: str
    title: str
    says: str
    rows: tuple[Row, ...]
    variables: tuple[Variable, ...] = ()
    marks: tuple[Mark, ...] = field(default=())

    def json(self) -> Json:
        """Return the dashboard's Grafana JSON."""
        return {
            "annotations": {"list": [_mark(mark) for mark in self.marks]},
            "description": self.says,
            "editable": True,
            "fiscalYearStartMonth": 0,
            "graphTooltip": 1,
            "id": None,
            "links": [_LINKS],
            "panels": list(_placed(self.rows)),
            "preload": False,
            "refresh": "5s",
            "schemaVersion": SCHEMA_VERSION,
            "tags": ["roost"],
            "templating": {"list": [_CHOICE_OF_DATASOURCE, *map(_variable, self.variables)]},
            "time": {"from": "now-15m", "to": "now"},
            "timepicker": {},
            "timezone": "browser",
            "title": self.title,
            "uid": f"roost-{self.name}",
            "version": 1,
        }


_LINKS: Final[Json] = {
    "asDropdown": False,
    "icon": "external link",
    "includeVars": True,
    "keepTime": True,
    "tags": ["roost"],
    "targetBlank": False,
    "title": "Roost",
    "tooltip": "",
    "type": "dashboards",
    "url": "",
}
_CHOICE_OF_DATASOURCE: Final[Json] = {
    "current": {},
    "description": "The Prometheus that scrapes this cluster.",
    "hide": 0,
    "includeAll": False,
    "label": "Data source",
    "multi": False,
    "name": "datasource",
    "options": [],
    "query": "prometheus",
    "refresh": 1,
    "regex": "",
    "type": "datasource",
}


def _variable(variable: Variable) -> Json:
    query = f"label_values({variable.metric}, {variable.label})"
    return {
        "allValue": ".*",
        "current": {"selected": True, "text": ["All"], "value": ["$__all"]},
        "datasource": DATASOURCE,
        "definition": query,
        "description": variable.says,
        "hide": 0,
        "includeAll": True,
        "label": variable.name.capitalize(),
        "multi": True,
        "name": variable.name,
        "options": [],
        "query": {"qryType": 1, "query": query, "refId": variable.name},
        "refresh": 2,
        "regex": "",
        "sort": 1,
        "type": "query",
    }


def _mark(mark: Mark) -> Json:
    return {
        "datasource": DATASOURCE,
        "enable": True,
        "expr": mark.expression,
        "hide": False,
        "iconColor": mark.colour,
        "name": mark.name,
        "step": "15s",
        "tagKeys": "",
        "textFormat": mark.text,
        "titleFormat": mark.name,
        "useValueForTime": False,
    }


def _placed(rows: Sequence[Row]) -> Iterator[Json]:
    """Yield the JSON of each row heading and panel, with IDs and grid positions."""
    number, top = 0, 0
    for row in rows:
        number += 1
        yield {"collapsed": False, "gridPos": _place(0, top, COLUMNS, 1), "id": number, "panels": [], "title": row.title, "type": "row"}
        top += 1
        left = below = 0
        for panel in row.panels:
            if left + panel.width > COLUMNS:
                top, left, below = top + below, 0, 0
            number += 1
            yield _panel(panel, number, _place(left, top, panel.width, panel.height))
            left, below = left + panel.width, max(below, panel.height)
        top += below


def _place(left: int, top: int, width: int, height: int) -> Json:
    return {"h": height, "w": width, "x": left, "y": top}


def _panel(panel: Panel, number: int, place: Json) -> Json:
    shape = _SHAPES[panel.kind]
    return {
        "datasource": DATASOURCE,
        "description": panel.says,
        "fieldConfig": {"defaults": _defaults(panel), "overrides": [_dashed(panel.dashed)] if panel.dashed else []},
        "gridPos": place,
        "id": number,
        "options": shape,
        "targets": [_target(query, letter, panel.kind) for query, letter in zip(panel.queries, "ABCDEFGH", strict=False)],
        "title": panel.title,
        "type": panel.kind.value,
    }


def _target(query: Query, letter: str, kind: Kind) -> Json:
    target: Json = {
        "datasource": DATASOURCE,
        "editorMode": "code",
        "exemplar": kind is Kind.GRAPH and "_bucket" in query.expression,  # link to traces, if there are any
        "expr": query.expression,
        "legendFormat": query.legend,
        "range": kind is not Kind.TABLE,
        "refId": letter,
    }
    if kind is Kind.TABLE:
        return {**target, "format": "table", "instant": True}
    return {**target, "format": "heatmap"} if kind is Kind.HEATMAP else target


def _defaults(panel: Panel) -> Json:
    defaults: Json = {"color": {"mode": "thresholds" if panel.is_tinted else "palette-classic"}, "noValue": panel.if_nothing}
    if panel.kind is Kind.GRAPH:
        defaults |= {"color": {"mode": "palette-classic"}, "custom": _drawn(panel), "min": 0}
    if panel.is_tinted:
        defaults["thresholds"] = {"mode": "absolute", "steps": [{"color": colour, "value": value} for value, colour in panel.steps]}
    optional = {"decimals": panel.decimals, "max": panel.most}
    return {**defaults, **{name: value for name, value in optional.items() if value is not None}, "unit": panel.unit}


def _drawn(panel: Panel) -> Json:
    drawn: Json = {
        "drawStyle": "line",
        "fillOpacity": 30 if panel.is_stacked else 0,
        "lineWidth": 1,
        "showPoints": "never",
        "spanNulls": False,
        "stacking": {"group": "A", "mode": "normal" if panel.is_stacked else "none"},
    }
    return {**drawn, "thresholdsStyle": {"mode": "dashed"}} if panel.is_tinted else drawn


def _dashed(legends: str) -> Json:
    style = {"id": "custom.lineStyle", "value": {"dash": [8, 6], "fill": "dash"}}
    return {"matcher": {"id": "byRegexp", "options": f"/{legends}/"}, "properties": [style]}


_SHAPES: Final[Mapping[Kind, Json]] = {
    Kind.GRAPH: {
        "legend": {"calcs": ["lastNotNull"], "displayMode": "table", "placement": "bottom", "showLegend": True},
        "tooltip": {"hideZeros": True, "mode": "multi", "sort": "desc"},
    },
    Kind.NUMBER: {
        "colorMode": "value",
        "graphMode": "area",
        "justifyMode": "auto",
        "orientation": "auto",
        "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
        "textMode": "auto",
        "wideLayout": True,
    },
    Kind.HEATMAP: {
        "calculate": False,
        "cellGap": 1,
        "color": {"exponent": 0.5, "fill": "dark-orange", "mode": "scheme", "reverse": False, "scheme": "Oranges", "steps": 64},
        "filterValues": {"le": 1e-9},
        "legend": {"show": True},
        "rowsFrame": {"layout": "auto"},
        "tooltip": {"mode": "single", "showColorScale": False, "yHistogram": False},
        "yAxis": {"axisPlacement": "left", "reverse": False, "unit": "s"},
    },
    Kind.TABLE: {"cellHeight": "sm", "showHeader": True},
}
