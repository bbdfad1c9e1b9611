"""Today's gateway and coordinator with a worker of release 35c4bdde (0.4.0), as during an upgrade. Its code comes from git."""

import json

import grpc
import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster
from stored_releases import old_release
from tiny_gguf import write_tiny_gguf

from roost.client import Client
from roost.v1 import open_inference_pb2, open_inference_pb2_grpc

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("older worker")]


@pytest.fixture(scope="module")
def roost(tmp_path_factory):
    folder = tmp_path_factory.mktemp("older")
    source = old_release("35c4bdde", folder / "release")
    if not source:
        pytest.skip("git does not have the release")
    model = write_tiny_gguf(folder / "tiny.gguf", trained=1024)
    with example_cluster(folder, f'[models.tiny]\nsource = "path:{model}"') as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.stop_worker()
        patch.setenv("PYTHONPATH", source)
        cluster.start_worker()
        yield cluster


def triton(roost, sampling=None, **parameters):
    request = open_inference_pb2.ModelInferRequest(model_name="tiny", parameters=parameters)
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"hello")
    if sampling:
        request.inputs.add(name="sampling_parameters", datatype="BYTES", shape=[1]).contents.bytes_contents.append(
            json.dumps(sampling).encode()
        )
    with grpc.insecure_channel(roost.grpc_address) as channel:
        return open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer(request).outputs[0].contents.bytes_contents[0]


def test_the_application_api_chats_and_counts(roost):
    with Client(roost.grpc_address) as client:
        whole = client.chat("tiny", "hello", max_tokens=5, temperature=0, priority=3)
        streamed = client.stream_chat("tiny", "hello", max_tokens=5, temperature=0)
        assert "".join(event.delta.content for event in streamed) == whole.message.content != ""
        assert client.count_tokens("tiny", "hello") == whole.usage.prompt_tokens


def test_a_server_setting_among_tritons_parameters_is_ignored_as_before(roost):
    assert triton(roost, min_p=open_inference_pb2.InferParameter(string_param="0.1")) == triton(roost)


def test_a_server_setting_in_tritons_tensor_is_rejected_as_before(roost):
    with pytest.raises(grpc.RpcError) as raised:
        triton(roost, {"min_p": 0.1})
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "min_p" in raised.value.details()
