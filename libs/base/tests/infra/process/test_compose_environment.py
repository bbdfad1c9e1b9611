"""Variables that Compose passes on from the user's shell or `.env`."""

import os
from pathlib import Path

import httpx
import pytest
from unique_ports import free_port

from roost.infra.process import compose_environment
from roost.infra.process.compose_environment import DEFAULT_CATALOGUE, adapt_to_compose


def adapted(**variables: str) -> dict[str, str]:
    environment = {"ROOST_IN_COMPOSE": "true", **variables}
    adapt_to_compose(environment)
    del environment["ROOST_IN_COMPOSE"]
    return environment


def test_nothing_changes_outside_compose() -> None:
    environment = {"SSL_CERT_FILE": "/missing.pem", "HTTP_PROXY": "http://proxy.test"}
    adapt_to_compose(copy := dict(environment))
    assert copy == environment


def test_the_hosts_files_and_loopback_proxy_are_dropped_without_printing_a_password(capsys: pytest.CaptureFixture[str]) -> None:
    assert adapted(SSL_CERT_FILE="/missing.pem", HF_HOME="", https_proxy=f"http://ada:secret@127.0.0.1:{free_port()}") == {}
    assert "secret" not in capsys.readouterr().err


def test_a_shells_cache_in_tmp_is_dropped() -> None:
    assert adapted(HF_HOME="/tmp/no-such-cache-of-roost/hub") == {}  # noqa: S108 - never created


def test_the_containers_own_paths_stay(tmp_path: Path) -> None:
    paths = {"SSL_CERT_DIR": str(tmp_path), "HF_HOME": str(tmp_path / "new/cache")}
    assert adapted(**paths) == paths


def test_services_and_the_container_itself_join_the_users_exceptions_in_both_cases() -> None:
    urls = {"HF_ENDPOINT": "https://hub.example", "OTEL_EXPORTER_OTLP_ENDPOINT": "jaeger:4317"}
    environment = adapted(HTTP_PROXY="http://proxy.test", NO_PROXY="a.test, b.test", **urls)
    assert environment["no_proxy"] == environment["NO_PROXY"]
    assert {"a.test", "b.test", "jaeger", "127.0.0.1"} <= set(environment["no_proxy"].split(","))
    assert "hub.example" not in environment["no_proxy"]


def test_a_catalogue_that_is_mounted_at_either_path_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounted = tmp_path / "models.toml"
    monkeypatch.setattr(compose_environment, "MOUNTED_CATALOGUE", str(mounted))
    assert adapted(ROOST_WORKER_MODELS=str(mounted)) == {"ROOST_WORKER_MODELS": DEFAULT_CATALOGUE}
    mounted.touch()
    assert adapted(ROOST_WORKER_MODELS=str(mounted)) == {"ROOST_WORKER_MODELS": str(mounted)}


@pytest.mark.parametrize("host", ["localhost", "127.0.1.1", "[::1]"])
def test_a_proxy_on_any_loopback_address_is_dropped(host: str) -> None:
    assert adapted(https_proxy=f"http://{host}:{free_port()}") == {}


@pytest.mark.parametrize(
    "variables",
    [
        {"NO_PROXY": "localhost,[::1],[::1]:8080"},
        {"no_proxy": "10.0.0.0/8,fd00::/8,::1/128", "https_proxy": "http://proxy.test"},
        {"all_proxy": "socks://proxy.test:1080/", "https_proxy": "http://proxy.test"},
    ],
)
def test_a_shells_proxy_settings_do_not_break_the_download_client(variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    environment = adapted(**variables)
    assert environment.get("https_proxy") == variables.get("https_proxy")
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", environment)
        httpx.Client().close()
