"""Describe dashboards as dataclasses, and render them as Grafana JSON (the classic model, at its last version, SCHEMA_VERSION)."""

import enum
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from dashboards.expressions import WINDOW

SCHEMA_VERSION: Final = 42
MIN_STEP: Final = "30s"  # Grafana's rate interval is at least 4 steps, which suits long responses and little traffic
COLUMNS: Final = 24
DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
Json = dict[str, Any]


class PanelKind(enum.Enum):
    """A panel's Grafana visualisation type."""

    GRAPH = "timeseries"
    NUMBER = "stat"
    TIMELINE = "state-timeline"
    TABLE = "table"
    TEXT = "text"


@dataclass(frozen=True, slots=True)
class Query:
    """A PromQL query. `legend` may refer to labels, as in "{{instance}} busy". `unit` replaces its panel's."""

    expression: str
    legend: str
    unit: str = ""


@dataclass(frozen=True, slots=True)
class Column:
    """A table's column, which shows a label. `texts` replaces its values. Each links to `link` followed by the value."""

    label: str
    texts: Mapping[str, str] = field(default_factory=dict)
    colour: str = ""
    link: str = ""


@dataclass(frozen=True, slots=True)
class Panel:
    """One dashboard panel. `description` explains what it shows and which values are healthy. `unit` is a Grafana unit ID.

    Set `is_stacked` only if the series add up to a whole. `dashed` is a regular expression for the legends to draw dashed, such as limits
    and high quantiles. `steps` are colour thresholds as (lower bound, colour). `states` gives values their names and colours.
    `details` names the dashboard that the panel links to.

    People embed panels by their IDs, which count through a dashboard. So a panel that is added before its end needs a fixed `number`.
    """

    title: str
    description: str
    unit: str
    queries: tuple[Query, ...]
    kind: PanelKind = PanelKind.GRAPH
    is_stacked: bool = False
    dashed: str = ""
    steps: tuple[tuple[float | None, str], ...] = ()
    states: tuple[tuple[int, str, str], ...] = ()
    details: str = ""
    decimals: int | None = None
    maximum: float | None = None
    no_data_text: str = "nothing yet"
    width: int = 8
    height: int = 8
    columns: tuple[Column, ...] = ()
    text: str = ""  # in Markdown
    number: int = 0

    @property
    def has_thresholds(self) -> bool:
        return bool(self.steps)


@dataclass(frozen=True, slots=True)
class Row:
    """A titled group of panels, laid out left to right and wrapped. With a `number`, it and its panels count from there."""

    title: str
    panels: tuple[Panel, ...]
    number: int = 0


@dataclass(frozen=True, slots=True)
class Annotation:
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
    description: str


@dataclass(frozen=True, slots=True)
class Dashboard:
    """A Grafana dashboard. `name` sets its file name and its UID."""

    name: str
    title: str
    description: str
    rows: tuple[Row, ...]
    variables: tuple[Variable, ...] = ()
    annotations: tuple[Annotation, ...] = field(default=())

    def json(self) -> Json:
        """Return the dashboard's Grafana JSON."""
        return {
            "annotations": {"list": [_annotation(annotation) for annotation in self.annotations]},
            "description": self.description,
            "editable": True,
            "fiscalYearStartMonth": 0,
            "graphTooltip": 1,
            "id": None,
            "links": [_LINKS],
            "panels": list(_layout(self.rows)),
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
        "description": variable.description,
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


def _annotation(annotation: Annotation) -> Json:
    return {
        "datasource": DATASOURCE,
        "enable": True,
        "expr": annotation.expression,
        "hide": False,
        "iconColor": annotation.colour,
        "name": annotation.name,
        "step": "15s",
        "tagKeys": "",
        "textFormat": annotation.text,
        "titleFormat": annotation.name,
        "useValueForTime": False,
    }


def _layout(rows: Sequence[Row]) -> Iterator[Json]:
    """Yield the JSON of each row heading and panel, with IDs and grid positions."""
    shared_numbers, top = count(1), 0
    for row in rows:
        numbers = count(row.number) if row.number else shared_numbers
        place = _place(0, top, COLUMNS, 1)
        yield {"collapsed": False, "gridPos": place, "id": next(numbers), "panels": [], "title": row.title, "type": "row"}
        top += 1
        left = below = 0
        for panel in row.panels:
            if left + panel.width > COLUMNS:
                top, left, below = top + below, 0, 0
            yield _panel(panel, panel.number or next(numbers), _place(left, top, panel.width, panel.height))
            left, below = left + panel.width, max(below, panel.height)
        top += below


def _place(left: int, top: int, width: int, height: int) -> Json:
    return {"h": height, "w": width, "x": left, "y": top}


def _panel(panel: Panel, number: int, place: Json) -> Json:
    if panel.kind is PanelKind.TEXT:
        options = {"content": panel.text, "mode": "markdown"}
        return {"description": panel.description, "gridPos": place, "id": number, "options": options, "title": panel.title, "type": "text"}
    shape = _OPTIONS_BY_KIND[panel.kind]
    return {
        "datasource": DATASOURCE,
        "description": panel.description,
        "fieldConfig": {"defaults": _defaults(panel), "overrides": list(_overrides(panel))},
        "gridPos": place,
        "id": number,
        "links": [_link(panel.details)] if panel.details else [],
        "options": shape,
        "targets": [_target(query, letter, panel.kind) for query, letter in zip(panel.queries, "ABCDEFGH", strict=False)],
        "title": panel.title,
        **({"transformations": _only(panel.columns)} if panel.columns else {}),
        "type": panel.kind.value,
    }


def _link(dashboard: str) -> Json:
    url = f"/d/roost-{dashboard}?${{__url_time_range}}&${{__all_variables}}"
    return {**_LINKS, "includeVars": False, "keepTime": False, "tags": [], "title": "Details", "type": "link", "url": url}


def _target(query: Query, letter: str, kind: PanelKind) -> Json:
    target: Json = {
        "datasource": DATASOURCE,
        "editorMode": "code",
        "exemplar": kind is PanelKind.GRAPH and "_bucket" in query.expression,  # link to traces, if there are any
        "expr": query.expression,
        "legendFormat": query.legend,
        "range": kind not in (PanelKind.NUMBER, PanelKind.TABLE),
        "refId": letter,
    }
    if kind is PanelKind.TABLE:
        return {**target, "format": "table", "instant": True}
    if kind is PanelKind.NUMBER:  # a range would show its last value for as long as that is in view
        return {**target, "instant": True}
    if WINDOW in query.expression:
        return {**target, "interval": MIN_STEP}
    return target


def _only(columns: Sequence[Column]) -> list[Json]:
    labels = [column.label for column in columns]
    return [
        {"id": "filterFieldsByName", "options": {"include": {"names": labels}}},
        {"id": "organize", "options": {"indexByName": {label: at for at, label in enumerate(labels)}}},
    ]


def _overrides(panel: Panel) -> Iterator[Json]:
    if panel.dashed:
        yield _dashed(panel.dashed)
    for query, letter in zip(panel.queries, "ABCDEFGH", strict=False):
        if query.unit:
            yield {"matcher": {"id": "byFrameRefID", "options": letter}, "properties": [{"id": "unit", "value": query.unit}]}
    for column in panel.columns:
        properties: list[Json] = [{"id": "noValue", "value": "-"}]  # the default is for a table without rows
        if column.texts:
            texts = {value: {"index": at, "text": text} for at, (value, text) in enumerate(column.texts.items())}
            properties.append({"id": "mappings", "value": [{"options": texts, "type": "value"}]})
        if column.link:
            properties.append({"id": "links", "value": [{"title": "Open", "url": f"{column.link}${{__value.raw}}"}]})
        if column.colour:
            properties.append({"id": "color", "value": {"fixedColor": column.colour, "mode": "fixed"}})
            properties.append({"id": "custom.cellOptions", "value": {"type": "color-text"}})
        yield {"matcher": {"id": "byName", "options": column.label}, "properties": properties}


def _defaults(panel: Panel) -> Json:
    defaults: Json = {"color": {"mode": "thresholds" if panel.has_thresholds else "palette-classic"}, "noValue": panel.no_data_text}
    if panel.kind is PanelKind.GRAPH:
        defaults |= {"color": {"mode": "palette-classic"}, "custom": _graph_style(panel), "min": 0}
    if panel.kind is PanelKind.TIMELINE:
        defaults["custom"] = {"fillOpacity": 80, "lineWidth": 0}
    if panel.states:
        states = {str(value): {"color": colour, "index": at, "text": text} for at, (value, text, colour) in enumerate(panel.states)}
        defaults["mappings"] = [{"options": states, "type": "value"}]
    if panel.has_thresholds:
        defaults["thresholds"] = {"mode": "absolute", "steps": [{"color": colour, "value": value} for value, colour in panel.steps]}
    optional = {"decimals": panel.decimals, "max": panel.maximum}
    return {**defaults, **{name: value for name, value in optional.items() if value is not None}, "unit": panel.unit}


def _graph_style(panel: Panel) -> Json:
    style: Json = {
        "drawStyle": "line",
        "fillOpacity": 30 if panel.is_stacked else 0,
        "lineWidth": 1,
        "showPoints": "never",
        "spanNulls": False,
        "stacking": {"group": "A", "mode": "normal" if panel.is_stacked else "none"},
    }
    return {**style, "thresholdsStyle": {"mode": "dashed"}} if panel.has_thresholds else style


def _dashed(legends: str) -> Json:
    style = {"id": "custom.lineStyle", "value": {"dash": [8, 6], "fill": "dash"}}
    return {"matcher": {"id": "byRegexp", "options": f"/{legends}/"}, "properties": [style]}


_OPTIONS_BY_KIND: Final[Mapping[PanelKind, Json]] = {
    PanelKind.GRAPH: {
        "legend": {"calcs": ["lastNotNull"], "displayMode": "table", "placement": "bottom", "showLegend": True},
        "tooltip": {"hideZeros": True, "mode": "multi", "sort": "desc"},
    },
    PanelKind.NUMBER: {
        "colorMode": "value",
        "graphMode": "none",
        "justifyMode": "auto",
        "orientation": "auto",
        "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
        "textMode": "auto",
        "wideLayout": True,
    },
    PanelKind.TIMELINE: {
        "alignValue": "left",
        "legend": {"calcs": [], "displayMode": "list", "placement": "bottom", "showLegend": True},
        "mergeValues": True,
        "perPage": 20,
        "rowHeight": 0.8,
        "showValue": "never",
        "tooltip": {"mode": "single", "sort": "none"},
    },
    PanelKind.TABLE: {"cellHeight": "sm", "showHeader": True},
}
