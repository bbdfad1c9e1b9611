"""Conversations stay on their replica through a real gateway and two workers. The model server is a stand-in without `timings`."""

import httpx
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from prometheus_client.parser import text_string_to_metric_families
from scripted_server import scripted_server
from unique_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("conversation-routing")]
MODELS = '[models.m]\nengine = "openai"\nsource = "http://127.0.0.1:{port}/v1#upstream"\nmin_copies = 2\n'
USAGE = {"prompt_tokens": 1000, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 100}}
WORKERS = {"worker-1", "worker-2"}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("conversations"), free_port()
    with scripted_server() as server:
        server.script = lambda call: call.reply({"choices": [{"message": {"content": "Yes"}, "finish_reason": "stop"}], "usage": USAGE})
        (folder / "models.toml").write_text(MODELS.format(port=server.server_port))
        cluster = LocalCluster(folder, folder / "models.toml", policy="expected-wait")
        try:
            cluster.start_coordinator()
            for name in sorted(WORKERS):
                cluster.start_worker(name)
            cluster.await_state(lambda state: sum("m" in worker.report.loaded_models for worker in state.workers) == len(WORKERS))
            base_url = f"http://127.0.0.1:{port}"
            with gateway(cluster, port, free_port()), httpx.Client(base_url=base_url, trust_env=False, timeout=HANG_TIMEOUT_S) as http:
                yield cluster, http
        finally:
            cluster.stop()


def worker_for(http, text, headers=None, **fields):
    body = {"model": "m", "messages": [{"role": "user", "content": text}], **fields}
    return http.post("/v1/chat/completions", json=body, headers=headers).raise_for_status().headers["x-roost-worker"]


@pytest.mark.e2e
def test_a_session_stays_on_one_replica_and_sessions_spread(running):
    _, http = running
    by_header = [worker_for(http, "Hello", {"x-session-id": f"chat-{number}"}) for number in range(12)]
    by_field = [worker_for(http, "Goodbye", prompt_cache_key=f"chat-{number}") for number in range(12)]
    assert by_header == by_field
    assert set(by_header) == WORKERS


def test_a_long_chat_stays_on_one_replica_without_a_hint(running):
    cluster, http = running
    text = "A long system prompt. " * 3_000
    first = worker_for(http, text)
    cluster.await_state(lambda state: any(timing.prompt_token_s for worker in state.workers for timing in worker.report.timings))
    assert {worker_for(http, text + "One more turn. " * 50 * turn) for turn in range(1, 10)} == {first}


def test_workers_count_the_servers_reused_and_recomputed_tokens(running):
    cluster, http = running
    page = httpx.get(f"http://127.0.0.1:{cluster.metrics_ports[worker_for(http, 'Hello')]}/metrics", trust_env=False).text
    samples = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
    tokens = {each.labels["result"]: each.value for each in samples if each.name == "roost_prefill_tokens_total"}
    assert tokens["recomputed"] == 9 * tokens["reused"] > 0


def test_each_of_claude_codes_subagents_is_a_session_of_its_own(running):
    _, http = running
    agents = [{"x-claude-code-session-id": "s", "x-claude-code-agent-id": f"a{number}"} for number in range(12)]
    first = [worker_for(http, "Hello", headers) for headers in agents]
    assert [worker_for(http, "Goodbye", headers) for headers in agents] == first
    assert set(first) == WORKERS


def test_chats_stay_on_their_workers_without_a_coordinator_and_with_a_new_one(running):
    def turn(length, numbers):
        return {number: worker_for(http, f"Chat {number}. " * length) for number in numbers}

    cluster, http = running
    homes = turn(2000, range(16))
    cluster.kill("coordinator")
    assert turn(2200, reversed(range(16))) == homes
    cluster.start_coordinator()
    assert turn(2400, range(16)) == homes
    cluster.await_live(len(WORKERS))
    assert turn(2600, range(16)) == homes
