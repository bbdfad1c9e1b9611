"""A caller who leaves counts as failed only after a long wait with nothing. The cluster is a stand-in."""

import asyncio
import contextvars
import json

import httpx
import pytest
from client_peers import WorkerScript
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from one_call import http_request
from prometheus_client.parser import text_string_to_metric_families

from roost.gateway.requests.request import LONG_WAIT_S, STALLED_S, GatewayRequest, ServedRequest, is_call_interrupted, is_call_joined
from roost.gateway.router.messages import Forward


@pytest.mark.parametrize(
    ("waited_s", "tokens", "fields", "has_given_up"),
    [
        (LONG_WAIT_S, 0, {}, True),
        (LONG_WAIT_S / 2, 0, {}, False),
        (600, 5, {}, False),
        (600, 5, {"is_joined": True}, True),
        (600, 0, {"options": {"background": True}}, False),
    ],
)
def test_only_a_long_wait_with_nothing_is_in_vain(waited_s, tokens, fields, has_given_up):
    served = ServedRequest(GatewayRequest("openai", "m", Forward(http_request("Hi")), "id", **fields), "", 100.0)
    served.tokens = tokens
    assert served.has_waited_in_vain(100.0 + waited_s) == has_given_up


def request_at(now):
    return ServedRequest(GatewayRequest("openai", "m", Forward(http_request("Hi")), "id"), "", now)


def test_a_stream_that_has_stopped_flowing_is_stalled_and_in_vain():
    served = request_at(0.0)
    served.tokens = 1
    assert [served.is_stalled(now) for now in (100.0, 101.0, 100.0 + STALLED_S)] == [False, False, True]
    assert served.has_waited_in_vain(100.0 + STALLED_S)


@pytest.mark.parametrize(
    ("variable", "value", "tokens", "has_given_up"), [(is_call_joined, True, 5, True), (is_call_interrupted, lambda: True, 0, False)]
)
def test_a_unary_call_receives_nothing_early_and_an_interrupted_one_has_not_given_up(variable, value, tokens, has_given_up):
    context = contextvars.copy_context()
    context.run(variable.set, value)
    served = context.run(request_at, 0.0)
    served.tokens = tokens
    assert served.has_waited_in_vain(600.0) == has_given_up


@pytest.mark.parametrize("fields", [{}, {"stream": True}, {"n": 2}])
async def test_a_caller_who_gives_up_counts_once_as_failed_and_with_its_wait(cluster, monkeypatch, fields):
    monkeypatch.setattr("roost.gateway.requests.request.LONG_WAIT_S", 0.0)
    worker = await cluster.add_worker("a", WorkerScript(never_responds=True), WorkerScript(never_responds=True))
    body = json.dumps({"model": "tiny", "prompt": "Hi", **fields}).encode()
    async with asyncio.timeout(HANG_TIMEOUT_S), gateway_for(cluster.scheduler.address) as running, httpx.AsyncClient() as http:

        async def total(name, **labels):
            page = (await http.get(f"http://127.0.0.1:{running.metrics_port}/metrics", timeout=HANG_TIMEOUT_S)).text
            samples = [each for family in text_string_to_metric_families(page) for each in family.samples]
            return sum(each.value for each in samples if each.name == name and labels.items() <= each.labels.items())

        _, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
        writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        await worker.called.wait()
        writer.close()
        while not await total("roost_gateway_model_requests_total"):  # noqa: ASYNC110 - only a scrape shows it
            await asyncio.sleep(0.05)
        assert await total("roost_gateway_requests_total", result="gave_up") == 1
        assert await total("roost_gateway_model_requests_total", model="tiny", outcome="failed") == 1
        assert await total("roost_gateway_unanswered_seconds_count") == 1
        assert await total("roost_gateway_first_token_seconds_count") == 0
