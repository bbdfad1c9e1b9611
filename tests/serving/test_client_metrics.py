"""The metrics count each request once, where it is, and record no time that nobody has observed. The model server is a stand-in."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from prometheus_client.parser import text_string_to_metric_families
from scripted_server import scripted_server
from unique_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("client metrics")]
HELLO = [{"role": "user", "content": "hello"}]


class Measured:
    def __init__(self, folder, stack, *, is_gossip):
        self.may_answer = threading.Event()
        self.may_answer.set()
        server = stack.enter_context(scripted_server("other"))
        server.script = self._respond
        (folder / "models.toml").write_text(
            f'[models.m]\nengine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\nlimits.parallel = 2\n'
            'aliases = ["nick"]\n'
            '[models.simulated]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\noptions = { time_scale = 0.01 }\n'
        )
        self.cluster = cluster = LocalCluster(folder, worker_args=("--models", str(folder / "models.toml")))
        stack.callback(cluster.stop)
        cluster.start_coordinator()
        sidecar = cluster.start_sidecar("worker-1") if is_gossip else ""
        cluster.start_worker("worker-1", *(("--sidecar", sidecar) if sidecar else ()))
        cluster.start_gateway(port := free_port(), sidecar)
        self.http = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=HANG_TIMEOUT_S, trust_env=False))
        eventually(lambda: self.chat().is_success)

    def _respond(self, call):
        if call.path != "/v1/chat/completions":
            return call.reply({"error": {"message": "no such route"}}, 404)
        self.may_answer.wait(HANG_TIMEOUT_S)
        choice = {"index": 0, "message": {"role": "assistant", "content": "It is"}, "finish_reason": "stop"}
        return call.reply({"choices": [choice], "usage": {"prompt_tokens": 9, "completion_tokens": 2}})

    def chat(self, model="m", path="/v1/chat/completions", **fields):
        return self.http.post(path, json={"model": model, "messages": HELLO, "max_tokens": 2, **fields})

    def samples(self, name):
        pages = [self.http.get(f"http://127.0.0.1:{port}/metrics").text for port in self.cluster.metrics_ports.values()]
        return [each for page in pages for family in text_string_to_metric_families(page) for each in family.samples if each.name == name]

    def total(self, name, **labels):
        return sum(each.value for each in self.samples(name) if labels.items() <= each.labels.items())


@pytest.fixture(scope="module", params=["central", "gossip"])
def measured(request, tmp_path_factory):
    with ExitStack() as stack:
        yield Measured(tmp_path_factory.mktemp("measured"), stack, is_gossip=request.param == "gossip")


def test_the_queue_has_each_waiting_request_once(measured):
    measured.may_answer.clear()
    with ThreadPoolExecutor(30) as pool:
        responses = [pool.submit(measured.chat) for _ in range(30)]
        try:
            eventually(lambda: measured.total("roost_queued_requests", model="m") == 28)
        finally:
            measured.may_answer.set()
    assert all(each.result().is_success for each in responses)
    eventually(lambda: not measured.samples("roost_queued_requests"))


def test_choices_and_translations_count_as_one_request(measured):
    before = measured.total("roost_gateway_requests_total", result="ok")
    failed = measured.total("roost_gateway_model_requests_total", outcome="failed")
    assert measured.chat("simulated", n=3).is_success
    assert measured.chat(path="/v1/messages").is_success
    assert measured.chat("made-up").status_code == 404
    eventually(lambda: measured.total("roost_gateway_model_requests_total", model="other", outcome="rejected"))
    assert measured.total("roost_gateway_requests_total", result="ok") - before == 2
    assert measured.total("roost_gateway_model_requests_total", outcome="failed") == failed
    assert measured.total("roost_gateway_model_requests_total", model="made-up") == 0


def test_a_whole_response_without_timings_gives_no_ttft_and_no_speed(measured):
    before = measured.total("roost_gateway_first_token_seconds_count")
    waits = measured.total("roost_gateway_wait_seconds_count", model="m", phase="queue")
    assert measured.chat().is_success
    eventually(lambda: measured.total("roost_gateway_wait_seconds_count", model="m", phase="queue") > waits)
    assert measured.total("roost_gateway_first_token_seconds_count") == before
    assert measured.total("roost_gateway_wait_seconds_count", model="m", phase="prefill") == 0
    for name in ("time_to_first_token", "prefill", "time_per_output_token"):
        assert measured.total(f"roost_{name}_seconds_count", model="m") == 0


def test_an_alias_counts_under_its_model_and_choices_have_one_ttft(measured):
    served, ttfts = (
        measured.total("roost_gateway_model_requests_total", model="m"),
        measured.total("roost_gateway_first_token_seconds_count"),
    )
    assert measured.chat("simulated", n=3, stream=True).is_success
    assert measured.chat("nick").is_success
    eventually(lambda: measured.total("roost_gateway_model_requests_total", model="m") == served + 1)
    assert measured.total("roost_gateway_first_token_seconds_count") == ttfts + 1


def test_a_callers_mistakes_count_once_and_not_as_failures(measured):
    rejected, failed = (measured.total("roost_gateway_model_requests_total", outcome=each) for each in ("rejected", "failed"))
    responses = [measured.http.post("/v1/rerank", json={"model": model, "query": "a", "documents": ["b"]}) for model in ("m", "simulated")]
    responses += [measured.http.post(path, content=b"{") for path in ("/api/chat", "/v1/messages", "/v1/chat/completions")]
    assert all(each.is_client_error for each in responses)
    eventually(lambda: measured.total("roost_gateway_model_requests_total", outcome="rejected") == rejected + len(responses))
    assert measured.total("roost_gateway_model_requests_total", outcome="failed") == failed


@pytest.mark.sweep(1)
def test_the_wait_of_a_client_that_gives_up_is_recorded(measured):
    waits = measured.total("roost_gateway_tenant_wait_seconds_count")
    body = json.dumps({"model": "m", "messages": HELLO}).encode()
    measured.may_answer.clear()
    try:
        with socket.create_connection(("127.0.0.1", measured.http.base_url.port)) as connection:
            connection.sendall(b"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
            eventually(lambda: measured.total("roost_gateway_running") == 1)
        eventually(lambda: measured.total("roost_gateway_tenant_wait_seconds_count") == waits + 1)
    finally:
        measured.may_answer.set()


def test_a_model_that_is_added_later_has_its_counters_before_its_first_request(measured):
    with (measured.cluster.folder / "models.toml").open("a") as file:
        file.write('[models.late]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\n')
    eventually(lambda: [each for each in measured.samples("roost_cache_lookups_total") if each.labels["model"] == "late"])
