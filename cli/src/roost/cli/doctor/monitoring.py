"""Asks those who watch the cluster: a Prometheus what it hears of it, and a Grafana whether the source of its boards hears of it, too."""

from __future__ import annotations

import json
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen

from roost.cli.doctor.findings import Finding, Weight, of_heard, of_metrics

LOGIN: Final = "GRAFANA_SERVICE_ACCOUNT_TOKEN"  # the variable in which Grafana's own tools look for a token
UNREADABLE: Final = (OSError, ValueError, KeyError, TypeError, AttributeError, HTTPException)  # no answer, or not one of this API's
RUNNING: Final = "roost_build_info"


@dataclass(frozen=True, slots=True)
class Monitor:
    """A Prometheus, or what passes its API on. Calls raise one of UNREADABLE."""

    url: str
    timeout_s: float
    token: str = ""

    def read(self, path: str) -> Any:
        asked = Request(self.url.rstrip("/") + path)  # noqa: S310 - the operator's own
        if self.token:
            asked.add_unredirected_header("Authorization", f"Bearer {self.token}")
        try:
            with urlopen(asked, timeout=self.timeout_s) as answer:  # noqa: S310
                return json.loads(answer.read())
        except HTTPError as refusal:
            refusal.close()  # it is an answer, too, and holds its connection
            raise

    def series(self, expression: str, below: str = "") -> list[dict[str, str]]:
        """The labels of each series that the expression has now. `below` is where the API begins."""
        return [each["metric"] for each in self.read(f"{below}/api/v1/query?{urlencode({'query': expression})}")["data"]["result"]]


def of_prometheus(url: str, live_workers: int, timeout_s: float) -> list[Finding]:
    """Nothing without a URL."""
    if not url:
        return []
    prometheus = Monitor(url, timeout_s)
    try:
        firing = prometheus.series('ALERTS{alertstate="firing", alertname=~"Roost.+"}')
        return list(of_metrics(prometheus.series(RUNNING), [each["alertname"] for each in firing], live_workers))
    except UNREADABLE as error:
        return [Finding(Weight.BROKEN, f"no Prometheus answers at {url}: {error}", "give its address as http://HOST:PORT")]


def of_grafana(url: str, live_workers: int, timeout_s: float, token: str = "") -> list[Finding]:
    """Whether the source that boards show first has the cluster's metrics. Asked as they ask. Nothing without a URL."""
    if not url:
        return []
    grafana = Monitor(url, timeout_s, token)
    try:
        sources = [each for each in grafana.read("/api/frontend/settings")["datasources"].values() if each["type"] == "prometheus"]
        first = min(sources, key=lambda source: (not source["isDefault"], source["name"].lower()), default=None)
    except UNREADABLE as error:
        do = "give its address as http://HOST:PORT"
        if isinstance(error, HTTPError) and error.code in {401, 403}:
            do = f"it wants a login: put the token of a service account that may look into {LOGIN}"
        return [Finding(Weight.BROKEN, f"no Grafana answers at {url}: {error}", do)]
    if first is None:
        do = "add the one that scrapes the cluster; deploy/grafana/provisioning/datasources has an example"
        return [Finding(Weight.BROKEN, f"Grafana at {url} shows no data source of the type Prometheus", do)]
    who = f"Grafana's data source {first['name']}"
    try:
        running = grafana.series(RUNNING, f"/api/datasources/proxy/uid/{quote(first['uid'], safe='')}")
    except UNREADABLE as error:
        do = "give it the address at which Grafana itself reaches Prometheus: from a container, localhost is the container"
        return [Finding(Weight.BROKEN, f"{who} does not answer: {error}", do)]
    return list(of_heard(who, running, live_workers))
