"""Model groups on real processes, through every API and both planes. The model servers are stand-ins."""

import asyncio
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from scripted_server import scripted_server
from unique_ports import free_port

from roost.cluster.errors import InvalidField
from roost.gateway.text_client import TextClient

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("model groups")]
STAND_IN = Path(__file__).parents[2] / "services/worker/tests/support/stand_in_server.py"
MESSAGES = [{"role": "user", "content": "Hi"}]
FAILURES = {
    "broken": (500, {"error": {"message": "out of memory"}}),
    "busy": (429, {"error": {"message": "slow down"}}),
    "short": (400, {"error": {"message": "This model's maximum context length is 8 tokens."}}),
    "picky": (400, {"error": {"message": "temperature is out of range"}}),
    "deleted": (404, {"error": {"message": "This deployment does not exist."}}),
    "retired": (410, {"error": {"message": "This model is no longer offered."}}),
    "toolless": (400, {"error": {"message": "toolless does not support tools"}}),
    "no-suffix": (400, {"error": {"message": "suffix is only supported for models with FIM completion rendering"}}),  # vLLM
    "no-insert": (400, {"error": {"message": "no-insert does not support insert"}}),  # Ollama
    "blind": (400, {"error": {"message": "blind is not a multimodal model"}}),
}
NAMES = (*FAILURES, "cut", "late", "mute", "chat-only")
TOOLS = [{"type": "function", "function": {"name": "tide", "parameters": {"type": "object"}}}]
PICTURE = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}]}]


def respond(call):
    model = call.request_seen.json["model"]
    if not call.path.endswith("/completions"):
        call.reply({}, 404)
    elif model in FAILURES:
        call.reply(FAILURES[model][1], FAILURES[model][0])
    elif model in ("late", "mute"):
        role = {"model": model, "choices": [{"delta": {"role": "assistant", "content": ""}}]}
        call.stream([role, {"error": {"message": "overloaded"}} if model == "late" else {"choices": [{"finish_reason": "stop"}]}])
    elif call.request_seen.json.get("stream"):
        first, last = ({"model": model, "choices": [choice]} for choice in ({"delta": {"content": model}}, {"finish_reason": "stop"}))
        call.stream([first] if model == "cut" else [first, last, b"data: [DONE]\n\n"], is_whole=model != "cut")
    else:
        call.reply({"model": model, "choices": [{"message": {"content": model}, "finish_reason": "stop"}]})


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder, port, metrics_port = tmp_path_factory.mktemp("groups"), free_port(), free_port()
    with scripted_server() as server:
        server.script, url = respond, f"http://127.0.0.1:{server.server_port}/v1"
        text = "".join(f'[models.{name}]\nsource = "{url}#{name}"\noptions.listing = "incomplete"\n' for name in (*NAMES, "good"))
        text += "".join(f'[groups.{name}-first]\nmodels = ["{name}", "good"]\n' for name in NAMES)
        text += '[groups.hopeless]\nmodels = ["broken", "short"]\n[groups.fake]\nmodels = ["simulated", "good"]\nmax_wait_s = 100\n'
        text += '[groups.unforwarded]\nmodels = ["simulated", "mute"]\nmax_wait_s = 100\n'  # mute streams unasked
        (folder / "models.toml").write_text(text + '[models.simulated]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\n')
        cluster = LocalCluster(folder, policy="expected-wait")  # only the worker's file has the groups
        try:
            cluster.start_coordinator()
            sidecar = cluster.start_sidecar("w1")
            cluster.start_worker("w1", "--models", str(folder / "models.toml"), "--sidecar", sidecar)
            cluster.await_live(1)
            with gateway(cluster, port, free_port(), metrics_port), httpx.Client(base_url=f"http://127.0.0.1:{port}") as http:
                http.timeout = HANG_TIMEOUT_S
                yield cluster, http, sidecar, metrics_port
        finally:
            cluster.stop()


def models_named(value):
    if isinstance(value, dict):
        return {name for key, each in value.items() for name in ({each} if key == "model" else models_named(each))}
    return set()


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"])
@pytest.mark.e2e
def test_every_api_falls_back_and_names_the_model_that_answered(running, path, is_stream):
    fields = {"input": "Hi"} if "responses" in path else {"messages": MESSAGES, "max_tokens": 9}
    response = running[1].post(path, json={"model": "short-first", "stream": is_stream, **fields})
    assert response.status_code == 200, response.text
    objects = [json.loads(line.removeprefix("data:")) for line in response.text.splitlines() if line.startswith(("{", "data: {"))]
    assert set().union(*map(models_named, objects)) == {"good"}
    assert response.headers.get("x-roost-model", "good") == "good"  # a stream that began with a keep-alive has none


@pytest.mark.parametrize("failure", ["broken", "busy", "short"])
@pytest.mark.parametrize("plane", ["central", "gossip"])
async def test_a_failure_before_the_first_token_falls_back_on_the_same_worker(running, failure, plane):
    async with TextClient(running[0].address if plane == "central" else running[2]) as client:
        generation = await client.generate_text(f"{failure}-first", "Hi")
        assert (generation.text, generation.decisions[-1].model) == ("good", "good")
        assert (await client.explain(generation.request_id))[-1].model == "good"


def chat(http, model, **fields):
    return http.post("/v1/chat/completions", json={"model": model, "messages": MESSAGES, **fields})


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"])
@pytest.mark.parametrize("failure", ["deleted", "retired", "toolless", "blind", "late"])
def test_a_model_that_is_gone_unfit_or_fails_after_an_empty_event_is_passed_over(running, failure, path):
    fields = {"input": "Hi"} if "responses" in path else {"messages": MESSAGES, "max_tokens": 9}
    text = running[1].post(path, json={"model": f"{failure}-first", "stream": True, **fields}).raise_for_status().text
    objects = [json.loads(line.removeprefix("data:")) for line in text.splitlines() if line.startswith(("{", "data: {"))]
    assert set().union(*map(models_named, objects)) == {"good"}


@pytest.mark.parametrize("failure", ["no-suffix", "no-insert"])
def test_a_server_that_cannot_fill_in_is_passed_over(running, failure):
    response = running[1].post("/v1/completions", json={"model": f"{failure}-first", "prompt": "a", "suffix": "b"})
    assert response.json()["model"] == "good"


def test_a_stream_without_a_token_arrives_and_a_missing_route_is_translated_for_the_same_model(running):
    assert '"assistant"' in (text := chat(running[1], "mute-first", stream=True).text)
    assert '"stop"' in text
    response = running[1].post("/v1/messages", json={"model": "chat-only-first", "messages": MESSAGES, "max_tokens": 9})
    assert response.json()["model"] == "chat-only"


@pytest.mark.parametrize("fields", [{"tools": TOOLS}, {"messages": PICTURE}])
def test_tools_and_pictures_skip_a_model_that_is_known_to_lack_them(running, fields):
    response = chat(running[1], "fake", **fields)
    assert response.json()["model"] == "good"

    async def chosen():
        async with TextClient(running[0].address) as client:
            return [each.model for each in await client.explain(response.headers["x-request-id"])]

    assert asyncio.run(chosen()) == ["good"]


@pytest.mark.parametrize("fields", [{"tools": TOOLS}, {"messages": PICTURE}])
def test_choices_that_run_one_by_one_skip_a_model_that_is_known_to_be_unfit(running, fields):
    assert chat(running[1], "unforwarded", n=2, **fields).json().get("model") == "mute"


def test_a_clients_mistake_and_the_last_models_error_reach_the_client(running):
    assert "temperature" in chat(running[1], "picky-first").json()["error"]["message"]
    assert chat(running[1], "hopeless").json()["error"]["code"] == "context_length_exceeded"


def test_a_response_that_has_begun_never_changes_its_model(running):
    text = chat(running[1], "cut-first", stream=True).text
    assert '"cut"' in text
    assert '"error"' in text
    assert "good" not in text


@pytest.mark.parametrize("choices", [1, 2])
def test_a_model_without_an_http_server_can_be_in_a_group(running, choices):
    chat(running[1], "simulated", max_tokens=1).raise_for_status()  # on a busy machine, the group may not wait for its load
    response = chat(running[1], "fake", n=choices, max_tokens=2)
    assert response.json()["model"] == "simulated"


def test_groups_are_listed_and_counted_but_cannot_be_loaded(running):
    cluster, http, _, metrics_port = running
    assert http.get("/v1/models/short-first").json()["models"] == ["short", "good"]
    chat(http, "short-first")
    chat(http, "good")  # by now the first has been counted
    assert (
        'group_requests_total{group="short-first",model="good",result="ok"}' in httpx.get(f"http://127.0.0.1:{metrics_port}/metrics").text
    )

    async def load():
        async with TextClient(cluster.address) as client:
            await client.load_model("short-first")

    with pytest.raises(InvalidField):
        asyncio.run(load())


def test_a_group_uses_its_substitute_while_the_preferred_model_starts_or_is_lost(tmp_path):
    gate, port = tmp_path / "gate", free_port()
    for name, faults in (("large", [f"gate={gate}"]), ("small", [])):
        command = json.dumps([sys.executable, "-I", "-S", str(STAND_IN), "{port}", *faults])
        (tmp_path / f"{name}.toml").write_text(f'[models.{name}]\ncommand = {command}\nsize = "30MB"\nlimits.parallel = 2\n')
    both = "".join((tmp_path / f"{name}.toml").read_text() for name in ("large", "small"))
    (tmp_path / "all.toml").write_text(both + '[groups.chat]\nmodels = ["large", "small"]\nmax_wait_s = 0.1\n')
    cluster = LocalCluster(tmp_path, policy="expected-wait", coordinator_args=("--models", str(tmp_path / "all.toml")))

    def complete(model="chat", prompt="Hi"):
        body = {"model": model, "prompt": prompt, "stream": False}
        return httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=body, timeout=HANG_TIMEOUT_S).raise_for_status().headers

    def wait_for(model, where):
        cluster.await_state(lambda state: any(each.model.name == model and getattr(each, where) for each in state.models))

    try:
        cluster.start_coordinator()
        for name in ("large", "small"):
            cluster.start_worker(name, "--models", str(tmp_path / f"{name}.toml"), "--models-dir", str(tmp_path / name))
        cluster.await_live(2)
        with gateway(cluster, port, free_port()):
            complete("small")
            wait_for("small", "ready_on")
            assert complete()["x-roost-model"] == "small"
            wait_for("large", "loading_on")
            assert {complete()["x-roost-model"] for _ in range(5)} == {"small"}
            gate.touch()
            wait_for("large", "ready_on")
            assert complete()["x-roost-model"] == "large"
            with ThreadPoolExecutor(6) as pool:
                pending = [pool.submit(complete, prompt="wait=1") for _ in range(6)]
                threading.Timer(0.3, cluster.kill, ["large"]).start()
                assert {each.result()["x-roost-model"] for each in pending} <= {"large", "small"}
            cluster.workers["large"].wait(timeout=HANG_TIMEOUT_S)
            assert complete()["x-roost-model"] == "small"
    finally:
        cluster.stop()
