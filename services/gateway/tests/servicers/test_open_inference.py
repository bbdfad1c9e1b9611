"""The Open Inference Protocol at the wire level. test_clients.py uses Triton's own client."""

import struct
from collections.abc import AsyncIterator

import grpc
import pytest
from client_peers import StandInCluster, WorkerScript
from gateways import gateway_for

from roost.cluster.errors import InvalidField
from roost.gateway.app import RunningGateway
from roost.gateway.servicers.triton_tensors import read_sampling
from roost.v1 import open_inference_pb2 as wire
from roost.v1 import open_inference_pb2_grpc as rpc


@pytest.fixture
async def stub(running: RunningGateway) -> AsyncIterator[rpc.GRPCInferenceServiceAsyncStub]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        yield rpc.GRPCInferenceServiceStub(channel)


def packed(text: str) -> bytes:
    return struct.pack("<I", len(text.encode())) + text.encode()


def request(text: str, *, model: str = "tiny", name: str = "r", is_raw: bool = True, is_streamed: bool = False) -> wire.ModelInferRequest:
    message = wire.ModelInferRequest(model_name=model, id=name)
    message.parameters["triton_enable_empty_final_response"].bool_param = True
    for tensor, datatype in (("text_input", "BYTES"), ("stream", "BOOL")):
        message.inputs.add(name=tensor, datatype=datatype, shape=[1])
    if is_raw:
        message.raw_input_contents.extend([packed(text), b"\1" if is_streamed else b"\0"])
    else:
        message.inputs[0].contents.bytes_contents.append(text.encode())
        message.inputs[1].contents.bool_contents.append(is_streamed)
    return message


async def test_output_text_uses_the_same_encoding_as_the_input(stub: rpc.GRPCInferenceServiceAsyncStub, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    raw = await stub.ModelInfer(request("Say"))
    assert list(raw.raw_output_contents) == [packed("Hello, world")]
    written = await stub.ModelInfer(request("Say", is_raw=False))
    assert list(written.outputs[0].contents.bytes_contents) == [b"Hello, world"]
    assert [call.prompt for call in worker.calls] == ["Say", "Say"]


async def test_a_failed_request_leaves_the_stream_open_for_the_others(
    stub: rpc.GRPCInferenceServiceAsyncStub, cluster: StandInCluster
) -> None:
    await cluster.add_worker("a", WorkerScript(tokens=("Hel", "lo")))

    async def requests() -> AsyncIterator[wire.ModelInferRequest]:
        yield request("x", model="lama-7b", name="bad")
        yield request("x", name="good", is_streamed=True)

    responses = [response async for response in stub.ModelStreamInfer(requests())]
    bad = [response for response in responses if response.infer_response.id == "bad"]
    good = [response.infer_response for response in responses if response.infer_response.id == "good"]
    assert len(bad) == 1
    assert "did you mean llama-7b" in bad[0].error_message
    assert [b"".join(response.raw_output_contents) for response in good] == [packed("Hel"), packed("lo"), b""]
    assert good[-1].parameters["triton_final_response"].bool_param


async def test_models_are_listed_described_and_loaded(stub: rpc.GRPCInferenceServiceAsyncStub, cluster: StandInCluster) -> None:
    index = await stub.RepositoryIndex(wire.RepositoryIndexRequest())
    states = {model.name: model.state for model in index.models}
    assert states == {"llama-7b": "READY", "tiny": "UNAVAILABLE", "small": "UNAVAILABLE"}
    assert (await stub.ServerReady(wire.ServerReadyRequest())).ready
    assert (await stub.ModelReady(wire.ModelReadyRequest(name="tiny"))).ready
    assert (await stub.ModelConfig(wire.ModelConfigRequest(name="tiny"))).config.model_transaction_policy.decoupled
    assert (await stub.ModelMetadata(wire.ModelMetadataRequest(name="tiny"))).inputs[0].name == "text_input"
    load = wire.RepositoryModelLoadRequest(model_name="tiny")
    assert await stub.RepositoryModelLoad(load).code() is grpc.StatusCode.PERMISSION_DENIED, "the owner's proxy may have relayed it"
    async with (
        gateway_for(cluster.scheduler.address, insecure=True) as trusting,
        grpc.aio.insecure_channel(f"127.0.0.1:{trusting.port}") as channel,
    ):
        await rpc.GRPCInferenceServiceStub(channel).RepositoryModelLoad(load)
        await rpc.GRPCInferenceServiceStub(channel).RepositoryModelUnload(wire.RepositoryModelUnloadRequest(model_name="tiny"))
    assert [type(operation).__name__ for operation in cluster.scheduler.operations] == ["LoadModelRequest", "UnloadModelRequest"]


def test_sampling_parameters_have_vllms_names_and_a_wrong_one_is_named() -> None:
    options = read_sampling({"max_tokens": "7", "top_k": -1, "seed": -1, "stop": "\n", "repetition_penalty": 1.1})
    assert (options["max_tokens"], options["top_k"], options["seed"], options["stop"]) == (7, 0, 2**32 - 1, ("\n",))
    assert options["repeat_penalty"] == 1.1
    wrong_ones: tuple[dict[str, object], ...] = ({"max_token": 1}, {"max_tokens": "many"}, {"temperature": []})
    for wrong in wrong_ones:
        with pytest.raises(InvalidField, match=r"sampling_parameters\.(max_token|temperature)"):
            read_sampling(wrong)


@pytest.mark.parametrize("is_excluded", [None, True, False])
async def test_output_includes_the_prompt_unless_it_is_excluded(
    stub: rpc.GRPCInferenceServiceAsyncStub, cluster: StandInCluster, *, is_excluded: bool | None
) -> None:
    await cluster.add_worker("a")
    sent = request("Say ")
    if is_excluded is not None:
        sent.inputs.add(name="exclude_input_in_output", datatype="BOOL", shape=[1])
        sent.raw_input_contents.append(bytes([is_excluded]))
    text = "Say Hello, world" if is_excluded is False else "Hello, world"
    assert list((await stub.ModelInfer(sent)).raw_output_contents) == [packed(text)]


async def test_sampling_may_be_given_in_the_requests_parameters(stub: rpc.GRPCInferenceServiceAsyncStub, cluster: StandInCluster) -> None:
    """Clients without a sampling tensor send it this way."""
    worker = await cluster.add_worker("a")
    sent = request("x")
    sent.parameters["max_tokens"].string_param = "7"
    sent.parameters["temperature"].double_param = 0.5
    await stub.ModelInfer(sent)
    [(_, received, _)] = worker.calls
    assert (received.max_tokens, received.temperature) == (7, 0.5)


@pytest.mark.parametrize("fault", ["length", "count", "name", "datatype"])
async def test_invalid_tensors_are_named_in_the_error(stub: rpc.GRPCInferenceServiceAsyncStub, fault: str) -> None:
    sent = request("x")
    if fault == "length":
        sent.raw_input_contents[0] = b"\xff\0\0\0x"
    elif fault == "count":
        sent.raw_input_contents.pop()
    elif fault == "name":
        sent.inputs[0].name = "text"
    else:
        sent.inputs[0].datatype = "FP32"
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await stub.ModelInfer(sent)
    assert failure.value.code() is grpc.StatusCode.INVALID_ARGUMENT
