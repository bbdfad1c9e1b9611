"""Check that Prometheus and Grafana have the cluster's metrics."""

from __future__ import annotations

import json
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import quote, urlencode
from urllib.request import Request, urlopen

from roost.cli.doctor.findings import Finding, Weight, of_heard, of_metrics

LOGIN: Final = "GRAFANA_SERVICE_ACCOUNT_TOKEN"  # the variable that Grafana's own tools use
UNREADABLE: Final = (OSError, ValueError, KeyError, TypeError, AttributeError, HTTPException)  # no response, or a malformed one
RUNNING: Final = "roost_build_info"


@dataclass(frozen=True, slots=True)
class Monitor:
    """HTTP client for Prometheus or for Grafana's proxy to it. Calls raise one of QUERY_ERRORS."""

    url: str
    timeout_s: float
    token: str = ""

    def read(self, path: str) -> Any:
        asked = Request(self.url.rstrip("/") + path)  # noqa: S310  # the URL comes from the operator
        if self.token:
            asked.add_unredirected_header("Authorization", f"Bearer {self.token}")
        try:
            with urlopen(asked, timeout=self.timeout_s) as answer:  # noqa: S310
                return json.loads(answer.read())
        except HTTPError as refusal:
            refusal.close()  # an HTTPError holds its connection open
            raise

    def series(self, expression: str, below: str = "") -> list[dict[str, str]]:
        """Run an instant query and return each series' labels. `prefix` is the path before /api/v1."""
        return [each["metric"] for each in self.read(f"{below}/api/v1/query?{urlencode({'query': expression})}")["data"]["result"]]


def of_prometheus(url: str, live_workers: int, timeout_s: float) -> list[Finding]:
    """Check Prometheus for unscraped workers, mixed versions and firing alerts. Skipped if `url` is empty."""
    if not url:
        return []
    prometheus = Monitor(url, timeout_s)
    try:
        firing = prometheus.series('ALERTS{alertstate="firing", alertname=~"Roost.+"}')
        return list(of_metrics(prometheus.series(RUNNING), [each["alertname"] for each in firing], live_workers))
    except UNREADABLE as error:
        return [Finding(Weight.BROKEN, f"cannot query Prometheus at {url}: {error}", "give its address as http://HOST:PORT")]


def of_grafana(url: str, live_workers: int, timeout_s: float, token: str = "") -> list[Finding]:
    """Check that Grafana's default Prometheus data source has the cluster's metrics. Skipped if `url` is empty."""
    if not url:
        return []
    grafana = Monitor(url, timeout_s, token)
    try:
        sources = [each for each in grafana.read("/api/frontend/settings")["datasources"].values() if each["type"] == "prometheus"]
        first = min(sources, key=lambda source: (not source["isDefault"], source["name"].lower()), default=None)
    except UNREADABLE as error:
        do = "give its address as http://HOST:PORT"
        if isinstance(error, HTTPError) and error.code in {401, 403}:
            do = f"it requires a login: put the token of a service account with Viewer access in {LOGIN}"
        return [Finding(Weight.BROKEN, f"cannot query Grafana at {url}: {error}", do)]
    if first is None:
        do = "add the one that scrapes the cluster; deploy/grafana/provisioning/datasources has an example"
        return [Finding(Weight.BROKEN, f"Grafana at {url} has no Prometheus data source", do)]
    who = f"Grafana's data source {first['name']}"
    try:
        running = grafana.series(RUNNING, f"/api/datasources/proxy/uid/{quote(first['uid'], safe='')}")
    except UNREADABLE as error:
        do = "give it the address at which Grafana itself reaches Prometheus: from a container, localhost is the container"
        return [Finding(Weight.BROKEN, f"{who} does not respond: {error}", do)]
    return list(of_heard(who, running, live_workers))
