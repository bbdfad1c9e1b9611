"""LoRA adapters through a real gateway, coordinator and 2 workers with llama.cpp. The model and adapters are tiny and random."""

import time

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from tiny_adapters import write_adapters
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.scheduler.registry import DEFAULT_POLICY

pytestmark = [pytest.mark.slow, needs_xllamacpp]
ROUTES = {"/v1/chat/completions": ("choices", 0, "message", "content"), "/v1/messages": ("content", 0, "text")}


def texts(http, model):
    """Return the model's text on OpenAI's and Anthropic's chat routes."""
    found = []
    for path, keys in ROUTES.items():
        body = {"model": model, "messages": [{"role": "user", "content": "hello world"}], "max_tokens": 10, "temperature": 0}
        value = http.post(path, json=body).json()
        assert value.get("model") == model, value
        for key in keys:
            value = value[key]
        found.append(value)
    return found


def await_listed(http, holds):
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not holds(listed := {each["id"]: each for each in http.get("/v1/models").json()["data"]}):
        assert time.monotonic() < deadline, listed
        time.sleep(0.1)
    return listed


@pytest.mark.e2e
def test_an_adapter_added_to_a_running_cluster_is_listed_and_served(tmp_path):
    base, file, port = write_tiny_gguf(tmp_path / "base.gguf"), tmp_path / "models.toml", free_port()
    write_adapters(base, [tmp_path / "first.gguf", tmp_path / "second.gguf"])
    first, second = (f'[models.{name}]\nbase = "base"\nsource = "{tmp_path / name}.gguf"\n' for name in ("first", "second"))
    file.write_text(f'[models.base]\nsource = "{base}"\nlimits.context_tokens = 256\n{first}')
    cluster = LocalCluster(tmp_path, file, policy=DEFAULT_POLICY, worker_args=("--models-dir", str(tmp_path / "files")))
    try:
        cluster.start_coordinator()
        cluster.start_workers("worker-1", "worker-2")
        cluster.await_live(2)
        with (
            gateway(cluster, port, free_port()),
            httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=HANG_TIMEOUT_S) as http,
        ):
            before = {name: texts(http, name) for name in ("base", "first")}
            file.write_text(file.read_text() + second)
            assert not await_listed(http, lambda listed: "second" in listed)["second"]["loaded"]
            added = texts(http, "second")
            assert {name: texts(http, name) for name in before} == before
            assert all(len(set(route)) == 3 for route in zip(added, *before.values(), strict=True))
            listed = await_listed(http, lambda listed: all(each["loaded"] for each in listed.values()))
            assert {name: each["parent"] for name, each in listed.items()} == {"base": None, "first": "base", "second": "base"}
            holders = {each.model.name: list(each.ready_on) for each in cluster.state().models}
            assert {*holders["first"], *holders["second"]} == set(holders["base"])
    finally:
        cluster.stop()
