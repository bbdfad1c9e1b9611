"""Run the manual's gRPC and media examples on the real llama.cpp, changing only the ports. The model with tools is a scripted one."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from client_examples import ROOT, example, install, need
from engine_subjects import needs_xllamacpp
from example_cluster import needs
from foreground import eventually
from gateway_process import gateway
from installed_servers import SEARCH_PATH
from local_cluster import LocalCluster, await_port, clean_environment
from npm_packages import NPM_INSTALL
from PIL import Image
from scripted_gguf import WEATHER, write_weather_model
from tiny_encoders import write_tiny_bert, write_tiny_projector
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.timeout(900), pytest.mark.xdist_group("grpc guide")]
GUIDE = "".join((ROOT / f"docs/{folder}/grpc.md").read_text("utf-8") for folder in ("call", "reference"))
EXAMPLES, OUTPUTS = (dict(re.findall(rf"<!-- {kind}: (\S+) -->\n```\w+\n(.*?)```", GUIDE, re.DOTALL)) for kind in ("example", "output"))
OWN_STUBS = """
import json, sys, grpc, inference_pb2 as api, inference_pb2_grpc
stub = inference_pb2_grpc.InferenceStub(grpc.insecure_channel(sys.argv[1]))
schema = lambda name: json.dumps({"type": "object", "properties": {name: {"type": "string"}}, "required": [name]})
asked = dict(messages=[dict(role="user", content="What is the capital of France?")], sampling=dict(temperature=0))
answer = stub.Chat(api.ChatRequest(model="smollm2-135m-instruct", response_format=dict(schema_json=schema("capital")), **asked))
print(json.loads(answer.message.content)["capital"])
task = api.ChatRequest(model="my-model", tools=[dict(name="get_weather", parameters_json=schema("city"))])
task.messages.add(role="user", content="What is the weather in Paris?")
while (message := list(stub.StreamChat(task))[-1].finished.message).tool_calls:
    task.messages.append(message)
    task.messages.add(role="tool", tool_call_id=message.tool_calls[0].id, content=message.tool_calls[0].arguments_json)
print(message.content)
"""


def write_examples(folder, ports):
    for name, text in EXAMPLES.items():
        (folder / name).write_text(re.sub(r"\b(9080|9000|8001)\b", lambda found: str(ports.get(found[0], found[0])), text))


def run(folder, *command):
    environment = {**clean_environment(), "PATH": SEARCH_PATH}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A folder with the examples and the one proto file, and the address of their gateway."""
    folder, port = tmp_path_factory.mktemp("guide"), free_port()
    shutil.copy(ROOT / "proto/roost/api/v1/inference.proto", folder)
    write_examples(folder, {"9080": port})
    (folder / "models").mkdir()
    write_weather_model(folder / "models/my-model.gguf")
    write_tiny_bert(folder / "models/embedder.gguf")
    write_tiny_gguf(folder / "models/vision.gguf")
    write_tiny_projector(folder / "models/vision-mmproj.gguf")
    Image.new("RGB", (32, 32)).save(folder / "photo.png")
    entries = "".join(f'[models.{name}]\nsource = "path:{folder}/models/{name}.gguf"\n' for name in ("my-model", "embedder", "vision"))
    (folder / "models.toml").write_text(f'{entries}options.mmproj = "vision-mmproj.gguf"\n')
    http_port = free_port()
    (folder / "http_media.py").write_text(example("media.py", {"8080": http_port}))
    listed, allowed = ("--models", str(folder / "models.toml")), ("--model-folders", str(folder / "models"))
    cluster = LocalCluster(folder, coordinator_args=listed, worker_args=(*allowed, "--cluster-models", "trusted"))
    try:
        cluster.start_coordinator()
        cluster.start_worker("worker-1")
        cluster.await_live(1)
        with gateway(cluster, http_port, port):
            yield folder, f"127.0.0.1:{port}"
    finally:
        cluster.stop()


def test_every_example_is_run_here():
    assert EXAMPLES.keys() - OUTPUTS.keys() == {"chat.sh", "media.py", "client.cpp", "cluster.sh", "schedule.sh"}
    assert OUTPUTS.keys() == {"chat.py", "stream.py", "tools.py", "client.js", "build.sh", "scheduler.py"}


@needs("grpcurl")
def test_grpcurl_prints_the_message(served):
    shown = json.loads(re.search(r"```json\n(.*?)```", GUIDE, re.DOTALL)[1])
    printed = json.loads(run(served[0], "bash", "chat.sh"))
    assert (printed.keys(), printed["message"]) == (shown.keys(), shown["message"])


@pytest.fixture(scope="module")
def base_python(served):
    """The Python of an environment that has Roost without any extra."""
    return install(served[0] / "base", str(ROOT)) / "python"


@pytest.mark.parametrize("name", ["chat.py", "stream.py", "tools.py"])
def test_a_python_example_prints_its_output_on_the_base_install(served, base_python, name):
    assert run(served[0], base_python, "-I", name) == OUTPUTS[name].strip()


@pytest.mark.parametrize("name", ["media.py", "http_media.py"])
def test_a_media_example_embeds_two_texts_and_describes_a_picture(served, name):
    count, _, answer = run(served[0], sys.executable, name).partition("\n")
    assert (count, bool(answer)) == ("2 vectors", True)


def test_python_stubs_from_the_one_file_finish_a_schema_and_a_tool_loop(served):
    folder, address = served
    run(folder, sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "--grpc_python_out=.", "inference.proto")
    assert run(folder, sys.executable, "-c", OWN_STUBS, address) == f"Paris\n{WEATHER}"


@pytest.mark.sweep(0)
def test_the_node_example_prints_its_output(served):
    need("node", "npm")
    run(served[0], *NPM_INSTALL, "@grpc/grpc-js", "@grpc/proto-loader")
    assert run(served[0], "node", "client.js") == OUTPUTS["client.js"].strip()


@pytest.mark.theory  # compiling takes about 30 s
@pytest.mark.sweep(0)
def test_the_cpp_example_prints_its_output(served):
    need("protoc", "grpc_cpp_plugin", "g++", "pkg-config")
    assert run(served[0], "bash", "build.sh") == OUTPUTS["build.sh"].strip()


@needs("grpcurl")
def test_a_cluster_that_is_started_by_hand_schedules_and_generates(tmp_path):
    ports = {"9000": free_port(), "8001": free_port()}
    write_examples(tmp_path, ports)
    with ExitStack() as stack:
        for line, port in zip((tmp_path / "cluster.sh").read_text().splitlines(), ports.values(), strict=True):
            command = [os.fspath(Path(sys.executable).with_name("roost")), *shlex.split(line)[1:], "--metrics-port", "0"]
            process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=clean_environment()))
            stack.callback(process.terminate)
            await_port(port, process)
        state = (tmp_path / "schedule.sh").read_text().splitlines()[1]
        eventually(lambda: "worker-1" in run(tmp_path, "bash", "-c", state))
        assert f"127.0.0.1:{ports['8001']}" in run(tmp_path, "bash", "-e", "schedule.sh")
        assert run(tmp_path, sys.executable, "scheduler.py") == OUTPUTS["scheduler.py"].strip()
