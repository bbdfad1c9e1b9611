"""`roost.v1.Inference`: one call for a client that knows nothing of workers."""

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest
from client_peers import StandInCluster, WorkerScript
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.errors import InvalidField, UnknownModel
from roost.gateway.app import RunningGateway
from roost.service.errors import RemoteError, from_rpc_error
from roost.v1 import inference_pb2, inference_pb2_grpc, worker_pb2


@pytest.fixture
async def stub(running: RunningGateway) -> AsyncIterator[inference_pb2_grpc.InferenceAsyncStub]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        yield inference_pb2_grpc.InferenceStub(channel)


def text_of(events: list[inference_pb2.TextEvent]) -> str:
    return "".join(event.token.text for event in events)


async def test_a_generation_streams_token_by_token_and_survives_its_worker(
    stub: inference_pb2_grpc.InferenceAsyncStub, cluster: StandInCluster
) -> None:
    await cluster.add_worker("a", WorkerScript(breaks_after=2))
    await cluster.add_worker("b")
    options = inference_pb2.TextOptions(request_id="mine", max_tokens=3)
    responses = stub.Generate(inference_pb2.InferenceGenerateRequest(model="tiny", prompt="Say", options=options))
    events = [response.event async for response in responses]
    assert text_of(events) == "Hello, world"
    kinds = [event.WhichOneof("event") for event in events]
    assert kinds == ["scheduled", "token", "token", "scheduled", "resumed", "token", "completion"]
    assert (events[0].scheduled.worker_id, events[0].scheduled.request_id, events[4].resumed.to_worker) == ("a", "mine", "b")
    assert events[-1].completion.usage.completion_tokens == 3


async def test_a_chat_request_is_served(stub: inference_pb2_grpc.InferenceAsyncStub, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    messages = [worker_pb2.ChatMessage(role="user", content="Hi")]
    responses = stub.Chat(inference_pb2.ChatRequest(model="tiny", messages=messages))
    assert text_of([response.event async for response in responses]) == "Hello, world"
    assert list(worker.requests[0].messages) == messages


async def test_models_are_listed_in_pages(stub: inference_pb2_grpc.InferenceAsyncStub) -> None:
    first = await stub.ListModels(inference_pb2.InferenceListModelsRequest(limit=1))
    rest = await stub.ListModels(inference_pb2.InferenceListModelsRequest(after=first.models[-1].model.name))
    assert [model.model.name for model in (*first.models, *rest.models)] == ["llama-7b", "tiny"]
    assert (first.has_more, rest.has_more, first.models[0].ready_on) == (True, False, 1)


async def test_rejections_use_roosts_standard_errors(stub: inference_pb2_grpc.InferenceAsyncStub, cluster: StandInCluster) -> None:
    async def rejection(request: inference_pb2.InferenceGenerateRequest) -> Exception:
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            _ = [response async for response in stub.Generate(request)]
        return from_rpc_error(failure.value)

    assert isinstance(await rejection(inference_pb2.InferenceGenerateRequest(model="lama-7b", prompt="x")), UnknownModel)
    assert isinstance(await rejection(inference_pb2.InferenceGenerateRequest(model="tiny")), InvalidField)
    await cluster.servers["scheduler"].stop(None)
    gone = await rejection(inference_pb2.InferenceGenerateRequest(model="tiny", prompt="x"))
    assert isinstance(gone, RemoteError)
    assert (gone.code, gone.remote_reason) == (grpc.StatusCode.UNAVAILABLE, "CLUSTER_UNREACHABLE")


async def test_a_caller_that_disconnects_frees_its_slot(stub: inference_pb2_grpc.InferenceAsyncStub, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    responses = stub.Generate(inference_pb2.InferenceGenerateRequest(model="tiny", prompt="x"))
    async for response in responses:
        if response.event.HasField("token"):
            break
    responses.cancel()
    await asyncio.wait_for(worker.ended.wait(), HANG_TIMEOUT_S)
