"""Today's gateway and coordinator with a worker of release 0.6.0, as during an upgrade. Its code comes from git."""

import json

import grpc
import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import WORKER, example_cluster
from llama_meter import LlamaMeter, needs_meter
from scripted_gguf import QWEN_TEMPLATE, unique_words, write_reciter
from stored_releases import old_release
from tiny_gguf import write_tiny_gguf

from roost.client import Client
from roost.v1 import open_inference_pb2, open_inference_pb2_grpc

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("older worker")]


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return old_release(tmp_path_factory.mktemp("release") / "source") or pytest.skip("git does not have the release")


@pytest.fixture(scope="module")
def roost(tmp_path_factory, release):
    folder = tmp_path_factory.mktemp("older")
    model = write_tiny_gguf(folder / "tiny.gguf", trained=1024)
    with example_cluster(folder, f'[models.tiny]\nsource = "path:{model}"') as cluster:
        cluster.stop_worker()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", release)
            cluster.start_worker()
        yield cluster


def triton_request(**parameters):
    request = open_inference_pb2.ModelInferRequest(model_name="tiny", parameters=parameters)
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"hello")
    return request


def triton(roost, sampling=None, **parameters):
    request = triton_request(**parameters)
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


def test_a_server_setting_among_tritons_parameters_leaves_a_greedy_text_as_it_is(roost):
    assert triton(roost, min_p=open_inference_pb2.InferParameter(string_param="0.1")) == triton(roost)


def test_a_server_setting_in_tritons_tensor_is_taken(roost):
    assert triton(roost, {"min_p": 0.1})


@needs_meter
@pytest.mark.parametrize("setting", [{"min_p": "0.1"}, {"logit_bias": '{"5": -1}'}], ids=["continued", "rerun"])
@pytest.mark.sweep(1)
def test_a_stream_with_a_server_setting_fails_over_to_it(tmp_path, monkeypatch, release, setting):
    meter = LlamaMeter(tmp_path)
    monkeypatch.setenv("LD_PRELOAD", meter.environment["LD_PRELOAD"])
    words = unique_words(200)
    model = write_reciter(tmp_path / "tiny.gguf", QWEN_TEMPLATE, words)
    request = triton_request(**{name: {"string_param": value} for name, value in {**setting, "max_tokens": "150"}.items()})
    request.inputs.add(name="stream", datatype="BOOL", shape=[1]).contents.bool_contents.append(True)
    with (
        example_cluster(tmp_path, f'[models.tiny]\nsource = "path:{model}"') as roost,
        grpc.insecure_channel(roost.grpc_address) as channel,
    ):
        meter.set_pace(0.2)
        stream = open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelStreamInfer(iter([request]))
        responses = [next(stream)]
        monkeypatch.setenv("PYTHONPATH", release)
        roost.cluster.start_worker("older")
        roost.cluster.await_live(2)
        roost.cluster.kill(WORKER)
        meter.set_pace(0)
        responses += stream
    assert [each.error_message for each in responses if each.error_message] == []
    assert b"".join(each.infer_response.outputs[0].contents.bytes_contents[0] for each in responses).decode() == "".join(words[:150])


def test_models_that_it_serves_only_to_its_own_gateways_go_to_the_first_upgraded_worker(tmp_path, monkeypatch, release):
    file = write_tiny_gguf(tmp_path / "tiny.gguf", trained=1024)
    catalogue = f"""
[models.plain]
source = "path:{file}"
[models.exact]
source = "path:{file}"
exact = true
[models.fake]
engine = "simulated"
source = "published"
size = "10MB"
options = {{ time_scale = 0.01 }}
"""

    def complete(model):
        return roost.http.post("/v1/completions", json={"model": model, "prompt": "the cat", "max_tokens": 3})

    with example_cluster(tmp_path, catalogue) as roost:
        roost.stop_worker()
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", release)
            roost.start_worker()
        assert complete("plain").status_code == 200
        for model in ("exact", "fake"):
            error = complete(model).json()["error"]
            assert (error["code"], "upgrade" in error["message"]) == ("model_load_failed", True)
        roost.cluster.start_worker("upgraded")
        roost.cluster.await_live(2)
        for model in ("exact", "fake", "exact", "fake"):
            response = complete(model)
            assert (response.status_code, response.headers["x-roost-worker"]) == (200, "upgraded")
