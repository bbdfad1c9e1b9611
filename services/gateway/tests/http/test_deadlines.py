"""Callers state deadlines in headers or gRPC, and get a retry time if theirs cannot be met. The cluster is a stand-in."""

import grpc
import openai
import pytest
from client_peers import WorkerScript

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.cluster.errors import DeadlineImpossible
from roost.infra.errors import from_rpc_error


async def complete(client, *, stream=False, **options):
    response = await client.completions.create(model="tiny", prompt="x", stream=stream, **options)
    return [chunk async for chunk in response] if stream else response


@pytest.mark.parametrize(
    ("headers", "sdk_timeout_s", "stream", "expected_s"),
    [
        ({"x-roost-timeout": "100.5"}, 600, True, 100.5),
        ({"x-roost-timeout": "5m"}, 200, False, 200),
        ({}, 200, False, 200),
        ({}, 200, True, 0),
        ({}, 600, False, 0),
        ({}, None, False, 0),
        ({"x-envoy-expected-rq-timeout-ms": "100000"}, 600, False, 100),
        ({"x-envoy-expected-rq-timeout-ms": "100000"}, 600, True, 0),
        ({"x-envoy-expected-rq-timeout-ms": "soon"}, 600, False, 0),
    ],
)
async def test_the_earliest_deadline_in_the_headers_reaches_the_worker(*, client, cluster, headers, sdk_timeout_s, stream, expected_s):
    worker = await cluster.add_worker("a")
    await complete(client, stream=stream, extra_headers=headers, timeout=sdk_timeout_s)
    assert expected_s * 0.7 <= worker.requests[0].time_left_s <= expected_s


@pytest.mark.parametrize("value", ["0", "-1", "10M", "nan", "inf", "1e9", ""])
async def test_an_invalid_timeout_header_is_rejected_by_name(client, value):
    with pytest.raises(openai.BadRequestError) as rejected:
        await complete(client, extra_headers={"x-roost-timeout": value})
    assert rejected.value.param == "x-roost-timeout"


@pytest.mark.parametrize("stream", [False, True])
async def test_a_workers_deadline_rejection_is_a_504_with_retry_after_and_excludes_no_worker(client, cluster, stream):
    await cluster.add_worker("a", WorkerScript(rejection=DeadlineImpossible(5.0, 7.5)))
    with pytest.raises(openai.APIStatusError) as rejected:
        await complete(client, stream=stream)
    assert rejected.value.status_code == 504
    headers = rejected.value.response.headers
    assert (rejected.value.code, headers["retry-after"], headers["retry-after-ms"]) == ("deadline_impossible", "3", "2500")
    assert not any(request.excluded_workers for request in cluster.scheduler.requests)


async def test_a_response_cut_by_its_deadline_is_a_timeout_that_does_not_name_the_worker(client, cluster):
    await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    with pytest.raises(openai.APIStatusError) as failed:
        await complete(client, extra_headers={"x-roost-timeout": "1"})
    assert (failed.value.status_code, failed.value.code) == (504, "timed_out")
    assert "worker-1" not in failed.value.message


async def test_a_grpc_deadline_reaches_the_scheduler_and_its_rejection_has_a_retry_time(running, cluster):
    await cluster.add_worker("a")
    cluster.scheduler.rejections = [DeadlineImpossible(5.0, 7.5)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        call = inference_pb2_grpc.InferenceStub(channel).StreamComplete(
            inference_pb2.CompleteRequest(model="tiny", prompt="x"), timeout=100
        )
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await call.read()
    error = from_rpc_error(rejected.value)
    assert (type(error), error.retry_after_s) == (DeadlineImpossible, 2.5)
    assert 70 < cluster.scheduler.requests[0].deadline_s < 102
