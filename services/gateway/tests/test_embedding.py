"""Embeddings through OpenAI's client and through gRPC, from a worker that supports them."""

import grpc
import openai
import pytest
from client_peers import StandInCluster, WorkerScript

from roost.gateway.app import RunningGateway
from roost.service.errors import from_rpc_error
from roost.v1 import inference_pb2, inference_pb2_grpc, worker_pb2

PACKED = ("AACAPwAAAMA=", "AAAAPwAAAAA=")  # 1.0 and -2.0, 0.5 and 0.0: 32 bits each, little-endian
VECTORS = [[1.0, -2.0], [0.5, 0.0]]


@pytest.fixture
def script() -> WorkerScript:
    tokens = [worker_pb2.Token(index=at, id=-1, delta_json=f'{{"embedding": "{packed}"}}') for at, packed in enumerate(PACKED)]
    done = worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_STOP, usage=worker_pb2.Usage(prompt_tokens=5))
    events = (*(worker_pb2.GenerateResponse(token=token) for token in tokens), worker_pb2.GenerateResponse(completion=done))
    return WorkerScript(tokens=(), events=events)


@pytest.mark.parametrize("encoding", [{}, {"encoding_format": "float"}])
async def test_the_official_client_gets_float_vectors(
    client: openai.AsyncOpenAI, cluster: StandInCluster, script: WorkerScript, encoding: dict[str, str]
) -> None:
    worker = await cluster.add_worker("a", script)
    response = await client.embeddings.create(model="tiny", input=["one", "two"], dimensions=2, **encoding)
    assert [(one.index, one.embedding) for one in response.data] == list(enumerate(VECTORS))
    assert (response.usage.prompt_tokens, response.usage.total_tokens) == (5, 5)
    assert (list(worker.requests[0].embed), worker.requests[0].dimensions, worker.requests[0].prompt) == (["one", "two"], 2, "")


async def test_an_embedding_that_json_cannot_represent_is_an_error(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    token = worker_pb2.Token(id=-1, delta_json='{"embedding": "AADAfw=="}')
    done = worker_pb2.Completion(finish_reason=worker_pb2.FINISH_REASON_STOP)
    events = (worker_pb2.GenerateResponse(token=token), worker_pb2.GenerateResponse(completion=done))
    await cluster.add_worker("a", WorkerScript(tokens=(), events=events))
    with pytest.raises(openai.InternalServerError, match="NaN"):
        await client.with_options(max_retries=0).embeddings.create(model="tiny", input="x", encoding_format="float")


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"input": [1, 2]}, "input"),
        ({"input": []}, "input"),
        ({"input": ""}, "input"),
        ({"input": "x", "encoding_format": "int8"}, "encoding_format"),
        ({"input": "x", "temperature": 1}, "temperature"),
        ({"input": "x", "dimensions": -1}, "dimensions"),
    ],
)
async def test_input_that_cannot_be_embedded_is_rejected_by_field(client: openai.AsyncOpenAI, body: dict[str, object], field: str) -> None:
    with pytest.raises(openai.BadRequestError) as rejection:
        await client.post("/embeddings", cast_to=object, body={"model": "tiny", **body})
    assert rejection.value.param == field


async def test_grpc_clients_get_embeddings_in_one_call(running: RunningGateway, cluster: StandInCluster, script: WorkerScript) -> None:
    await cluster.add_worker("a", script)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        stub: inference_pb2_grpc.InferenceAsyncStub = inference_pb2_grpc.InferenceStub(channel)
        response = await stub.Embed(inference_pb2.EmbedRequest(model="tiny", inputs=["one", "two"]))
        assert ([list(one.values) for one in response.embeddings], response.prompt_tokens) == (VECTORS, 5)
        with pytest.raises(grpc.aio.AioRpcError) as rejection:
            await stub.Embed(inference_pb2.EmbedRequest(model="tiny"))
        assert "input" in str(from_rpc_error(rejection.value))
