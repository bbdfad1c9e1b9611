"""Check that Prometheus and Grafana have the cluster's metrics."""

import json
import os
import ssl
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

lazy import aiohttp

from roost.cli.doctor.findings import Finding, broken, check_metrics, check_scraped
from roost.cluster.redaction import without_secrets
from roost.infra.http.proxies import proxy_from_environment
from roost.infra.process.addresses import is_loopback_host
from roost.infra.process.deployment import Deployment, deployment
lazy from roost.infra.http.client import ALL_REDIRECTS, HttpClient, Reply

GRAFANA_TOKEN_VARIABLE: Final = "GRAFANA_SERVICE_ACCOUNT_TOKEN"  # the variable that Grafana's own tools use  # noqa: S105  # a variable name
QUERY_ERRORS: Final = (OSError, ValueError, KeyError, TypeError, AttributeError)  # no response, or a malformed one
BUILD_INFO_METRIC: Final = "roost_build_info"
_PROXIES: Final = ("http://prometheus-proxy:9090", "http://grafana-proxy:3000")
_INSIDE_COMPOSE: Final = f"under Compose, run `docker compose exec gateway roost doctor --prometheus {_PROXIES[0]} --grafana {_PROXIES[1]}`"


class HTTPError(OSError):
    """Prometheus, Grafana or a proxy has responded with an error status."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(f"HTTP Error {reply.status}: {reply.response.reason}")
        self.code = reply.status
        self.headers = reply.response.headers


@dataclass(frozen=True, slots=True)
class Monitor:
    """An HTTP client for Prometheus or Grafana. A failed call raises one of QUERY_ERRORS."""

    url: str
    timeout_s: float
    token: str = ""

    def read(self, path: str) -> Any:
        if "@" in self.url:
            raise ValueError("its URL may not have a user or a password")
        # A proxy cannot reach a Compose service, or this machine's loopback.
        host = urlsplit(self.url).hostname or ""
        is_direct = "." not in host or is_loopback_host(host)
        proxy_for = None if is_direct else partial(proxy_from_environment, environment=os.environ)
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        client = HttpClient(headers, timeout_s=self.timeout_s, tls=ssl.create_default_context, proxy_for=proxy_for, redirects=ALL_REDIRECTS)
        try:
            reply = client.call_blocking("GET", self.url.rstrip("/") + path)
        except aiohttp.ClientError as error:
            raise OSError(str(error)) from error
        if reply.status >= 300:
            raise HTTPError(reply)
        return json.loads(reply.body)

    def series(self, expression: str, prefix: str = "") -> list[dict[str, str]]:
        """Run an instant query and return each series' labels. `prefix` is the path before /api/v1."""
        return [each["metric"] for each in self.read(f"{prefix}/api/v1/query?{urlencode({'query': expression})}")["data"]["result"]]


def _is_composes_proxy(error: Exception) -> bool:
    return isinstance(error, HTTPError) and 'realm="Roost"' in error.headers.get("WWW-Authenticate", "")


def _shown(url: str) -> str:
    return without_secrets(url) if "://" in url else url.rpartition("@")[2]


def _fix_for(url: str, error: Exception) -> str:
    is_inside = deployment() is Deployment.COMPOSE
    if is_inside and url in _PROXIES:
        return "see whether it runs: docker compose ps"
    return _INSIDE_COMPOSE if is_inside or _is_composes_proxy(error) else "give its address as http://HOST:PORT"


def check_prometheus(url: str, live_workers: int, timeout_s: float) -> list[Finding]:
    """Check Prometheus for unscraped workers, mixed versions and firing alerts. Skipped if `url` is empty."""
    if not url:
        return []
    prometheus = Monitor(url, timeout_s)
    try:
        firing = prometheus.series('ALERTS{alertstate="firing", alertname=~"Roost.+"}')
        return list(check_metrics(prometheus.series(BUILD_INFO_METRIC), [each["alertname"] for each in firing], live_workers))
    except QUERY_ERRORS as error:
        return [broken(f"cannot query Prometheus at {_shown(url)}: {error}", _fix_for(url, error))]


def check_grafana(url: str, live_workers: int, timeout_s: float, token: str = "") -> list[Finding]:
    """Check that Grafana's default Prometheus data source has the cluster's metrics. Skipped if `url` is empty."""
    if not url:
        return []
    grafana = Monitor(url, timeout_s, token)
    try:
        sources = [each for each in grafana.read("/api/frontend/settings")["datasources"].values() if each["type"] == "prometheus"]
        first = min(sources, key=lambda source: (not source["isDefault"], source["name"].lower()), default=None)
    except QUERY_ERRORS as error:
        fix = _fix_for(url, error)
        if isinstance(error, HTTPError) and error.code in {401, 403} and not _is_composes_proxy(error):
            fix = f"it requires a login: put the token of a service account with Viewer access in {GRAFANA_TOKEN_VARIABLE}"
        return [broken(f"cannot query Grafana at {_shown(url)}: {error}", fix)]
    if first is None:
        fix = "add the one that scrapes the cluster; deploy/grafana/provisioning/datasources has an example"
        return [broken(f"Grafana at {_shown(url)} has no Prometheus data source", fix)]
    source_name = f"Grafana's data source {first['name']}"
    try:
        running = grafana.series(BUILD_INFO_METRIC, f"/api/datasources/proxy/uid/{quote(first['uid'], safe='')}")
    except QUERY_ERRORS as error:
        fix = "give it the address at which Grafana itself reaches Prometheus: from a container, localhost is the container"
        return [broken(f"{source_name} does not respond: {error}", fix)]
    return list(check_scraped(source_name, running, live_workers))
