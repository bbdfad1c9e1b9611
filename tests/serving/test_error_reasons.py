"""The reasons that each API gives for an absent worker and for an overlong prompt."""

import asyncio

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.client import Client, RoostClient
from roost.cluster.errors import ContextExceeded, NoWorkers
from roost.infra.errors import DETAILS_KEY
from roost.v1 import open_inference_pb2, open_inference_pb2_grpc

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("error reasons")]
OVERLONG = "a b " * 500


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("both"), "--max-wait=1") as cluster:
        cluster.start_worker("worker-1")
        cluster.gateway = cluster.start_gateway("--patience=0")
        cluster.await_subscribers(2)
        cluster.admin("put", "model", "short", {**SIMULATED, "limits": {"context_tokens": 64}})
        cluster.admin("put", "model", "away", {**SIMULATED, "workers": ["gpu-1"]})
        cluster.await_subscribers(2)
        yield cluster


@pytest.fixture
def channel(cluster):
    with grpc.insecure_channel(f"127.0.0.1:{cluster.gateway.port}") as channel:
        yield channel


def failed_generation(channel, model, prompt):
    request = inference_pb2.CompleteRequest(model=model, prompt=prompt)
    with pytest.raises(grpc.RpcError) as raised:
        list(inference_pb2_grpc.InferenceStub(channel).StreamComplete(request, timeout=HANG_TIMEOUT_S))
    return raised.value


def reason_of(error):
    """Read the reason as a program does that has no Roost client."""
    status = status_pb2.Status.FromString(dict(error.trailing_metadata())[DETAILS_KEY])
    info = error_details_pb2.ErrorInfo()
    assert status.details[0].Unpack(info)
    return info.reason


def test_a_model_whose_worker_is_absent_has_no_workers(cluster):
    async def schedule():
        async with RoostClient(cluster.address, timeout_s=HANG_TIMEOUT_S) as client:
            await client.schedule("away", dry_run=True)

    with pytest.raises(NoWorkers) as raised:
        asyncio.run(schedule())
    assert (raised.value.reason, raised.value.name) == ("NO_WORKERS", "away")

    response = cluster.gateway.chat("away")
    assert (response.status_code, response.json()["error"]["code"]) == (503, "no_workers")


@pytest.mark.parametrize("parameters", [{}, {"min_p": {"string_param": "0.1"}}], ids=["plain", "server setting"])
def test_an_overlong_prompt_has_the_same_reason_on_tritons_api(channel, parameters):
    request = open_inference_pb2.ModelInferRequest(model_name="short", parameters=parameters)
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(OVERLONG.encode())
    with pytest.raises(grpc.RpcError) as raised:
        open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request, timeout=HANG_TIMEOUT_S)
    assert reason_of(raised.value) == "CONTEXT_LENGTH_EXCEEDED"


def test_an_overlong_prompt_keeps_its_own_reason_on_the_application_api(cluster):
    with Client(f"127.0.0.1:{cluster.gateway.port}") as client, pytest.raises(ContextExceeded) as raised:
        client.complete("short", OVERLONG)
    assert raised.value.reason == "CONTEXT_LENGTH_EXCEEDED"
