"""A cluster that requires keys: its console and metrics need a credential."""

import json
from pathlib import Path

import httpx
import pytest
from prometheus_client import CollectorRegistry, Counter

from roost.cluster.errors import NotIdentified
from roost.infra.auth.api_keys import KeyRing, new_key
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpCaller, HttpGuard
from roost.infra.auth.roles import Role
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics

SETTINGS = {"shop": {"tenant": "shop"}, "limited": {"tenant": "shop", "models": ["small"]}, "root": {"role": "operator"}}
KEYS = {name: new_key() for name in SETTINGS}
BEARER = {name: f"Bearer {secret}" for name, (secret, _) in KEYS.items()}


def requiring_keys(*, has_certificates: bool = False) -> AccessConfig:
    keys = KeyRing()
    keys.replace((name, json.dumps(SETTINGS[name]), details) for name, (_, details) in KEYS.items())
    return AccessConfig(keys=keys, requires_keys=True, has_certificates=has_certificates, is_insecure=True)


@pytest.mark.parametrize("has_certificates", [False, True])
@pytest.mark.parametrize("is_secure", [False, True])
def test_a_local_browser_needs_a_key(*, has_certificates: bool, is_secure: bool) -> None:
    guard, browser = HttpGuard(requiring_keys(has_certificates=has_certificates)), HttpCaller("127.0.0.1", is_secure=is_secure)
    for authorization in ("", "Bearer sk-placeholder", "Bearer roost-key-unknown", "Basic cm9vdA=="):
        with pytest.raises(NotIdentified):
            guard.identify(browser._replace(authorization=authorization))
    assert [guard.identify(browser._replace(authorization=BEARER[name])).role for name in ("shop", "root")] == [Role.CLIENT, Role.OPERATOR]


def test_a_key_reads_only_its_own_metrics_and_the_scrape_token_reads_all(tmp_path: Path) -> None:
    registry, file = CollectorRegistry(), tmp_path / "state/metrics.token"
    counter = Counter("tokens", "tokens", ("tenant", "model"), registry=registry)
    series = [("shop", "small"), ("shop", "large"), ("research", "small")]
    for labels in series:
        counter.labels(*labels).inc()
    other = CollectorRegistry()  # of another service in the process
    Counter("loads", "loads", ("model",), registry=other).labels("large").inc()
    with (
        serve_metrics(registry, MetricsEndpoint("127.0.0.1", access=requiring_keys(), token_file=file), others=[other]) as server,
        httpx.Client(trust_env=False) as http,
    ):

        def read(authorization: str, **headers: str) -> object:
            response = http.get(f"http://127.0.0.1:{server.port}/metrics", headers={"Authorization": authorization, **headers})
            return (
                sum(line.startswith(("tokens_total{", "loads_total{")) for line in response.text.splitlines())
                if response.is_success
                else response.status_code
            )

        token = f"Bearer {file.read_text().strip()}"
        assert [read(each) for each in ("", "Bearer wrong", *BEARER.values())] == [401, 401, 2, 1, 4]
        assert read(token, Host="gateway.example") == 4
        assert file.stat().st_mode & 0o077 == 0
        file.write_text("")
        assert [read(token), read("Bearer")] == [401, 401]
