"""Grafana's provisioning, checked without Grafana: what it points at exists and every panel says what it shows."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict, cast

import pytest

from roost.gateway.metrics import CALLERS_FAULTS
from tests.containers.stack import WORKSPACE

GRAFANA = WORKSPACE / "deploy/grafana"
REMEDIES = GRAFANA / "dashboards/remedies.json"
DASHBOARDS = sorted(set((GRAFANA / "dashboards").glob("*.json")) - {REMEDIES})
COLUMNS = 24  # the width of Grafana's grid


class Place(TypedDict):
    x: int
    y: int
    w: int
    h: int


class Query(TypedDict):
    refId: str
    expr: str
    legendFormat: str


class FieldConfig(TypedDict):
    defaults: dict[str, object]


class Panel(TypedDict, total=False):
    """The fields of a panel's JSON that these tests use."""

    id: int
    type: str
    title: str
    description: str
    datasource: dict[str, str]
    gridPos: Place
    fieldConfig: FieldConfig
    targets: list[Query]


class Templating(TypedDict):
    list: list[dict[str, object]]


class Dashboard(TypedDict):
    id: int | None
    uid: str
    title: str
    schemaVersion: int
    panels: list[Panel]
    templating: Templating


def read(path: Path) -> Dashboard:
    return cast("Dashboard", json.loads(path.read_text()))


def panels(dashboard: Dashboard) -> Iterator[Panel]:
    """Every panel but the rows."""
    yield from (panel for panel in dashboard["panels"] if panel["type"] != "row")


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_every_panel_has_a_title_a_description_a_unit_and_a_query(path: Path) -> None:
    for panel in panels(read(path)):
        title = panel.get("title")
        assert title, f"panel {panel['id']} has no title"
        assert str(panel.get("description", "")).endswith("."), f"{title}: no description"
        assert panel["fieldConfig"]["defaults"].get("unit"), f"{title}: no unit"
        targets = panel["targets"]
        assert targets, f"{title}: no query"
        assert all(target["expr"].strip() and target["legendFormat"] for target in targets), f"{title}: an empty query or legend"
        assert len({target["refId"] for target in targets}) == len(targets)


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_every_query_uses_the_selected_datasource(path: Path) -> None:
    sources = set(re.findall(r'"datasource": \{\s*"type": "prometheus",\s*"uid": "([^"]*)"', path.read_text()))
    assert sources == {"${datasource}"}
    first = read(path)["templating"]["list"][0]
    assert (first["name"], first["type"], first["query"]) == ("datasource", "datasource", "prometheus")
    for panel in panels(read(path)):
        assert "datasource" in panel


# Only series that add up to a total may be stacked: event rates, and these gauges.
SUMMABLE = re.compile(
    r"\(*sum by \([\w, ]+\) \(+(last_over_time\()?(roost_\w+_total|roost_gateway_wait_seconds_sum|roost_queued_requests|roost_sleepers)\{"
)


def is_stacked(panel: Panel) -> bool:
    custom = cast("dict[str, dict[str, str]]", panel["fieldConfig"]["defaults"].get("custom", {}))
    return custom.get("stacking", {}).get("mode", "none") != "none"


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_only_parts_of_one_whole_are_stacked(path: Path) -> None:
    stacked = [panel for panel in panels(read(path)) if is_stacked(panel)]
    assert stacked
    for panel in stacked:
        (query,) = panel["targets"]
        assert SUMMABLE.match(query["expr"]), panel["title"]


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_no_panel_shows_nan_on_an_idle_cluster(path: Path) -> None:
    """A quantile of nothing and 0/0 are NaN, which comparisons drop."""
    for panel in panels(read(path)):
        for query in panel["targets"]:
            expression = query["expr"]
            assert ("histogram_quantile" in expression) <= (">= 0" in expression), panel["title"]
            assert (" / " in expression.replace(" / scalar(", "")) <= (" > 0)" in expression), panel["title"]


@pytest.mark.parametrize("path", [*DASHBOARDS, REMEDIES], ids=lambda path: path.stem)
def test_panels_have_ids_of_their_own_and_do_not_overlap(path: Path) -> None:
    dashboard = read(path)
    everything = dashboard["panels"]
    ids = [panel["id"] for panel in everything]
    assert len(set(ids)) == len(ids)
    taken: dict[tuple[int, int], str] = {}
    for panel in everything:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= COLUMNS, panel["title"]
        for cell in ((x, y) for x in range(place["x"], place["x"] + place["w"]) for y in range(place["y"], place["y"] + place["h"])):
            assert cell not in taken, f"{panel['title']} lies over {taken.get(cell)}"
            taken[cell] = panel["title"]


@pytest.mark.parametrize("path", [*DASHBOARDS, REMEDIES], ids=lambda path: path.stem)
def test_a_dashboard_can_be_linked_to(path: Path) -> None:
    dashboard = read(path)
    assert dashboard["uid"] == f"roost-{path.stem}"
    assert dashboard["id"] is None, "an id belongs to one database; provisioning gives its own"
    assert dashboard["title"]
    assert dashboard["schemaVersion"] == 42, "the last version of the classic model, which Grafana 13 provisions"


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_queries_use_only_variables_that_exist(path: Path) -> None:
    declared = {variable["name"] for variable in read(path)["templating"]["list"]}
    queries = [target["expr"] for panel in panels(read(path)) for target in panel["targets"]]
    used = {name for query in queries for name in re.findall(r"\$([a-z_]+)", query)}
    assert used <= declared | {"__rate_interval", "__range", "__interval"}
    assert declared - {"datasource"} <= used, "a variable that nothing uses"


def test_each_panel_of_the_overview_links_to_a_dashboard() -> None:
    uids = {read(path)["uid"] for path in DASHBOARDS}
    for panel in json.loads((GRAFANA / "dashboards/overview.json").read_text())["panels"]:
        if panel["type"] != "row":
            [link] = panel["links"]
            assert re.match(r"/d/([\w-]+)", link["url"])[1] in uids


def test_every_alert_links_to_a_panel_with_its_section_of_the_manual() -> None:
    shown = {str(panel["id"]): panel for panel in panels(read(REMEDIES))}
    rules = "".join(path.read_text() for path in WORKSPACE.glob("deploy/prometheus/rules/*.yml"))
    links = re.findall(r"runbook_url: (\S+)\s+remedy_url: .*/d/roost-remedies\?viewPanel=(\d+)", rules)
    assert len(links) == rules.count("- alert: ")
    for place, number in links:
        assert f"## {shown[number]['title']}\n" in (WORKSPACE / place.partition("#")[0]).read_text()
        assert (
            set(re.findall(r"\]\((?!http)(?:/d/roost-remedies\?viewPanel=)?([^)]*)", shown[number]["options"]["content"])) <= shown.keys()
        )


def test_the_guide_names_only_panels_that_exist() -> None:
    titles = {each["title"] for path in (*DASHBOARDS, REMEDIES) for each in (read(path), *panels(read(path)))}
    named = set(re.findall(r"\*\*([A-Z].*?)\*\*", (WORKSPACE / "docs/operate/alerts.md").read_text()))
    assert len(named) > 10
    assert named <= titles


def test_panels_rules_and_gateway_agree_on_what_is_the_callers_fault() -> None:
    texts = [path.read_text().replace('\\"', '"') for path in (*DASHBOARDS, *WORKSPACE.glob("deploy/prometheus/rules/*.yml"))]
    lists = {frozenset(found.split("|")) for text in texts for found in re.findall(r'result!~"(ok[^"]*)"', text)}
    assert lists == {frozenset({"ok", "cancelled", *CALLERS_FAULTS})}


def test_the_files_match_their_generators_output() -> None:
    done = subprocess.run(
        [sys.executable, WORKSPACE / "scripts/generate_dashboards.py", "--check"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


def test_the_provider_reads_the_folder_that_compose_mounts() -> None:
    provider = (GRAFANA / "provisioning/dashboards/roost.yml").read_text()
    compose = (WORKSPACE / "docker-compose.yml").read_text()
    found = re.search(r"^\s+path: (\S+)$", provider, re.MULTILINE)
    assert found is not None
    assert f"./deploy/grafana/dashboards:{found[1]}:ro" in compose
    assert "./deploy/grafana/provisioning:/etc/grafana/provisioning:ro" in compose
    assert f"GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: {found[1]}/overview.json" in compose
    assert (GRAFANA / "dashboards/overview.json").is_file()


def test_the_datasource_is_the_prometheus_of_the_compose_file() -> None:
    datasource = (GRAFANA / "provisioning/datasources/prometheus.yml").read_text()
    assert "url: http://prometheus:9090" in datasource
    assert re.search(r"^  prometheus:$", (WORKSPACE / "docker-compose.yml").read_text(), re.MULTILINE)
    scraped = re.search(r"scrape_interval: (\S+)", (WORKSPACE / "deploy/prometheus/prometheus.yml").read_text())
    assert scraped is not None
    assert f"timeInterval: {scraped[1]}" in datasource, "$__rate_interval is derived from the scrape interval"
