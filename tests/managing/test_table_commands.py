"""The tables of the commands cut nothing at 60, 80 and 120 columns, in a cluster with long names."""

import httpx
import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster
from table_checks import assert_command_whole

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("table commands")]

MODEL = "an-organisation/Model-235B-A22B-Instruct-2507:UD-Q4_K_XL"
KEY, TENANT, WORKER = "wiki-search-and-summaries-production", "documentation-and-knowledge", "gpu-pool-h100-europe-west4-a-7f9c0001"
CAPACITY_REQUESTS = 50  # the fewest that `roost capacity` replays
REQUEST_ID = "0123456789abcdef" * 4


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tables")
    with managed_cluster(folder, f"--record={folder / 'decisions.jsonl'}") as cluster:
        cluster.start_worker(WORKER)
        gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        cluster.admin("put", "model", MODEL, SIMULATED | {"limits": {"context_tokens": 2_000_000}})
        cluster.admin("put", "tenant", TENANT, {"at_once": 1_000_000, "requests_per_s": 123_456})
        key = cluster.admin("put", "key", KEY, {"tenant": TENANT, "models": [MODEL], "expires": "90d", "tokens_per_day": 10**12}).secret
        body = {"model": MODEL, "prompt": "word " * 300, "max_tokens": 2}
        for priority in ("background", *"0" * CAPACITY_REQUESTS):
            gateway.request("POST", "/v1/completions", key, {"x-roost-priority": priority}, json=body).raise_for_status()
        eventually(lambda: sum(each["requests"] for each in cluster.roost_json("usage")["usage"]) > CAPACITY_REQUESTS)
        eventually(lambda: cluster.roost_json("models", "history")["events"])
        headers = {"Authorization": f"Bearer {key}", "x-request-id": REQUEST_ID}
        endless = body | {"max_tokens": 1_900_000, "stream": True}
        with httpx.stream("POST", f"{gateway.url}/v1/completions", json=endless, headers=headers, timeout=HANG_TIMEOUT_S):
            yield cluster


@pytest.mark.parametrize(
    "command",
    [
        "requests --running",
        "usage --by day,key,tenant,model",
        "requests",
        "models",
        "models history",
        "models show",
        "api-keys list",
        "tenants list",
        "database status",
        "state",
        "top",
        "explain",
        f"explain {REQUEST_ID}",
        "forecast",
        f"load {MODEL}",
        "capacity",
        "replay decisions.jsonl --policy least-loaded",
        "simulate --duration 5",
    ],
    ids=lambda command: command[:20],
)
def test_a_commands_tables_are_whole(cluster, monkeypatch, command):
    monkeypatch.chdir(cluster.folder)
    assert_command_whole(*command.split(), ROOST_COORDINATOR=cluster.address)
