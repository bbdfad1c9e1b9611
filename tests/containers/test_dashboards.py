"""The dashboards of an idle and a busy cluster show numbers and count nothing twice.

The cluster runs as local processes in hybrid mode. Only Prometheus is a container.
"""

import math
import time
from collections.abc import Callable, Iterator

import pytest
from local_cluster import LocalCluster

from tests.containers.observed import Observed, prometheus_for
from tests.containers.stack import Sample, eventually
from tests.containers.stack_client import DASHBOARDS, queries_of

pytestmark = [pytest.mark.containers, pytest.mark.xdist_group("dashboards")]
MEMBERS = 3
REQUESTS = 12
SCRAPES_S = 25.0  # a little longer than the dashboards' rate window
MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "10MB"
options = { tier = "nvme-pcie4", profile = "small-l40s", time_scale = 0.01 }
"""


@pytest.fixture(scope="module")
def observed(engine: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Observed]:
    del engine
    folder = tmp_path_factory.mktemp("dashboards")
    models = folder / "models.toml"
    models.write_text(MODELS)
    cluster = LocalCluster(folder, models)
    try:
        cluster.start_coordinator()
        for number in range(1, MEMBERS + 1):
            cluster.start_worker(f"worker-{number}", "--sidecar", cluster.start_sidecar(f"worker-{number}"))
        cluster.await_live(MEMBERS)
        with prometheus_for(cluster) as made:
            yield made
    finally:
        cluster.stop()


def no_numbers(observed: Observed) -> dict[str, list[Sample]]:
    """Return the dashboard values that are not numbers, by expression."""
    shown = {query: observed.query(query) for query in queries_of(*DASHBOARDS)}
    assert len(shown) > 40
    return {query: samples for query, samples in shown.items() if not all(math.isfinite(sample.value) for sample in samples)}


def shows_each_once(observed: Observed) -> None:
    assert observed.panel("control", "Members alive") == {"most": MEMBERS, "fewest": MEMBERS}
    assert observed.panel("overview", "Workers live and wanted")["live"] == MEMBERS
    assert observed.panel("overview", "Utilisation by worker").keys() == {f"worker-{number + 1}" for number in range(MEMBERS)}


def after(seconds: float) -> Callable[[], bool | None]:
    until = time.monotonic() + seconds
    return lambda: time.monotonic() >= until or None


@pytest.mark.sweep(0)
def test_an_idle_cluster_shows_numbers_and_counts_nothing_twice(observed: Observed) -> None:
    eventually(after(SCRAPES_S), what="a window of scrapes")
    assert no_numbers(observed) == {}
    shows_each_once(observed)
    assert observed.value("sum(roost_requests_total)") == 0


def test_a_busy_cluster_shows_numbers_and_counts_each_request_once(observed: Observed) -> None:
    for _ in range(REQUESTS):
        observed.cluster.generate("small")
    eventually(lambda: observed.value("sum(roost_requests_total)") == REQUESTS or None, what="every request, once")
    lookups = observed.value("sum(roost_cache_lookups_total)")
    assert lookups == REQUESTS
    assert no_numbers(observed) == {}
    shows_each_once(observed)


def test_the_instance_variable_limits_the_panels_to_one_process(observed: Observed) -> None:
    instance = f"127.0.0.1:{observed.cluster.metrics_ports['worker-2']}"
    assert observed.panel("overview", "Utilisation by worker", instance=instance).keys() == {"worker-2"}
    assert observed.panel("cache", "Model memory by worker", instance=instance).keys() == {"worker-2", "worker-2 budget"}
    assert list(observed.panel("control", "Processes by version", instance=instance).values()) == [1]
