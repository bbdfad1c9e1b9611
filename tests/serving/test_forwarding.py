"""Requests and responses cross a real gateway and worker unchanged. The model server is a stand-in."""

import base64
import json
import socket
import struct
import threading

import httpx
import pytest
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from hypothesis import given, settings
from hypothesis import strategies as st
from local_cluster import LocalCluster
from scripted_server import scripted_server
from unique_ports import free_port

from roost.relay.routes import ROUTES, ModelIn

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("forwarding")]
CHAT = "/v1/chat/completions"
MODELS = """
[models.m]
engine = "openai"
source = "{url}/v1#upstream"
options = {{ routes = "/classify" }}

[models.limited]
engine = "openai"
source = "{url}/v1#upstream"
limits = {{ max_tokens = 10 }}

[models.streams]
engine = "openai"
source = "{url}/v1#upstream"

[models.sim]
engine = "simulated"
source = "published"
size = "1MB"
"""
CHANGED = {"model", "stream", "priority", "id_slot", "lora"}  # the documented fields that Roost reads or reserves
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text() | st.just("upstream"),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5) | st.just("model"), inner, max_size=3),
    max_leaves=8,
)
NAMES = st.text(max_size=8) | st.sampled_from(["messages", "temperature", "seed", "max_tokens", "n", "user", "usage", "tools", "timings"])
OBJECTS = st.dictionaries(NAMES.filter(lambda name: name.lower() not in CHANGED), VALUES, max_size=6)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("forwarding"), free_port()
    with scripted_server() as server:
        (folder / "models.toml").write_text(MODELS.format(url=f"http://127.0.0.1:{server.server_port}"))
        cluster = LocalCluster(folder, folder / "models.toml")
        try:
            cluster.start_coordinator()
            cluster.start_worker("worker-1")
            cluster.await_live(1)
            base_url = f"http://127.0.0.1:{port}"
            with gateway(cluster, port, free_port()), httpx.Client(base_url=base_url, trust_env=False, timeout=HANG_TIMEOUT_S) as http:
                yield server, http
        finally:
            cluster.stop()


@pytest.fixture
def server(running):
    running[0].received.clear()
    running[0].script = lambda call: call.reply({"ok": True})
    return running[0]


@pytest.fixture
def http(running):
    return running[1]


@settings(max_examples=60)
@given(request=OBJECTS, response=OBJECTS)
def test_any_json_body_arrives_unchanged_in_both_directions(running, request, response):
    server, http = running
    server.script = lambda call: call.reply({**response, "model": "upstream"})
    relayed = http.post(CHAT, json={**request, "model": "m"})
    assert server.received[-1].json == {**request, "model": "upstream"}
    assert relayed.json() == {**response, "model": "m"}


@settings(max_examples=40)
@given(extras=st.lists(OBJECTS, min_size=1, max_size=4), line_end=st.sampled_from(["\n\n", "\r\n\r\n", "\n"]), cut=st.integers(1, 200))
def test_any_events_arrive_unchanged_however_they_are_framed(running, extras, line_end, cut):
    server, http = running
    events = [{**extra, "model": "upstream", "choices": [{"delta": {"content": "a"}, "finish_reason": "stop"}]} for extra in extras]
    body = {"model": "m", "stream": True, "stream_options": {"include_usage": True}}
    wire = "".join(f"data: {data}{line_end}" for data in (*map(json.dumps, events), "[DONE]")).encode()
    server.script = lambda call: call.stream(wire[at : at + cut] for at in range(0, len(wire), cut))
    *received, last = (event[6:] for event in http.post(CHAT, json=body).content.split(b"\n\n")[:-1])
    assert list(map(json.loads, received)) == [{**event, "model": "m"} for event in events]
    assert last == b"[DONE]"


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.path)
def test_every_route_of_the_table_reaches_the_server(server, http, route):
    path = route.path.replace("{version}", "2")
    content = {
        ModelIn.JSON: {"json": {"model": "m", "input": "a"}},
        ModelIn.FORM: {"data": {"model": "m"}, "files": {"file": ("model", b'\r\n--name="model"\r\n\r\n\xff')}},
        ModelIn.PATH: {"content": b"\x00\xff" if route.method == "POST" else None},
    }[route.model_in]
    response = http.request(route.method, path.replace("{model}", "m"), **content)
    (received,) = server.received
    assert (response.status_code, response.json()) == (200, {"ok": True})
    assert (received.method, received.path) == (route.method, path.replace("{model}", "upstream"))
    if route.model_in is ModelIn.FORM:
        assert received.body == response.request.read().replace(b"\r\n\r\nm\r\n", b"\r\n\r\nupstream\r\n")
    elif route.model_in is ModelIn.PATH:
        assert received.body == response.request.content


def test_binary_tensors_cross_unchanged(server, http):
    head = b'{"model_name":"upstream","outputs":[]}'
    server.script = lambda call: call.reply(head + b"\x00\x01", headers={"inference-header-content-length": len(head)})
    response = http.post("/v2/models/m/infer", content=b"{}\x02", headers={"inference-header-content-length": "2"})
    assert server.received[0].headers["inference-header-content-length"] == "2"
    assert (response.content, response.headers["inference-header-content-length"]) == (head + b"\x00\x01", str(len(head)))


@pytest.mark.parametrize("path", ["/sleep", "/slots/0", "/api/delete", "/v2/repository/models/m/unload", "/classify/%2e%2e/sleep"])
def test_a_servers_admin_routes_cannot_be_reached(server, http, path):
    assert http.post(path, json={"model": "m"}).status_code == (405 if path == "/api/delete" else 404)  # Roost has that route itself
    assert server.received == []


def test_a_catalogue_entry_may_list_more_routes(server, http):
    assert [http.post("/classify", json={"model": model}).status_code for model in ("m", "limited")] == [200, 404]
    assert [received.path for received in server.received] == ["/classify"]


def test_credentials_stay_at_the_gateway(server, http):
    sent = {"authorization": "Bearer a", "x-api-key": "b", "cookie": "c", "x-other": "d", "x-session-id": "e", "x-request-id": "f"}
    server.script = lambda call: call.reply({}, headers={"set-cookie": "a", "x-ratelimit-limit": "5"})
    response = http.post(CHAT, json={"model": "m"}, headers=sent)
    assert sent.items() & server.received[0].headers.items() == {("x-session-id", "e"), ("x-request-id", "f")}
    assert (response.headers.get("set-cookie"), response.headers["x-ratelimit-limit"]) == (None, "5")


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"model": "m", "id_slot": 1}, "id_slot"),
        ({"model": "m", "lora": []}, "lora"),
        ({"model": "m", "priority": "high"}, "priority"),
        ({"model": "limited", "max_completion_tokens": "11"}, "max_completion_tokens"),
        ({"model": 5}, "model"),
    ],
)
def test_what_roost_must_reject_does_not_reach_the_server(server, http, fields, param):
    response = http.post(CHAT, json=fields)
    assert (response.status_code, response.json()["error"]["param"], server.received) == (400, param, [])


@pytest.mark.parametrize("fields", [{}, {"max_tokens": -1}, {"max_tokens": 11}])
def test_the_catalogues_limit_bounds_a_request(server, http, fields):
    http.post(CHAT, json={"model": "limited", **fields})
    assert server.received[0].json["max_tokens"] == 10


def test_a_model_without_an_http_server_rejects_other_routes(http):
    response = http.post("/v1/rerank", json={"model": "sim"})
    assert (response.status_code, response.json()["error"]["code"]) == (400, "unsupported_route")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        ({"message": "prompt is too long: 9 tokens"}, "context_length_exceeded"),
        ({"message": "exceeds the available context size", "code": 400}, "context_length_exceeded"),
        ({"message": "bad schema for get_context", "code": "invalid_function_parameters"}, "invalid_function_parameters"),
    ],
)
def test_a_servers_rejection_is_relayed(server, http, error, code):
    server.script = lambda call: call.reply({"error": error}, 400)
    response = http.post(CHAT, json={"model": "m"})
    assert (response.status_code, response.json(), len(server.received)) == (400, {"error": {**error, "code": code}}, 1)


def test_a_validation_error_in_a_stream_is_a_rejection(server, http):
    server.script = lambda call: call.stream([{"error": {"message": "top_p must be below 1", "http_status_code": 422}}])
    assert http.post(CHAT, json={"model": "m", "stream": True}).status_code == 422


def test_a_redirect_is_followed(server, http):
    server.script = lambda call: call.reply({"at": call.path}) if "moved" in call.path else call.reply({}, 307, {"location": "/moved"})
    assert http.post(CHAT, json={"model": "limited"}).json() == {"at": "/moved"}


def test_a_server_that_streams_unasked_still_gives_one_response(server, http):
    server.script = lambda call: call.stream([{"choices": [{"text": "a", "finish_reason": "stop"}]}, b"data: [DONE]\n\n"])
    assert http.post("/v1/completions", json={"model": "streams", "prompt": "a"}).json()["choices"][0]["text"] == "a"


def test_large_bodies_cross_and_one_past_the_limit_gets_413(server, http):
    vector = [0.25] * 4096
    body = json.dumps({"data": [{"embedding": vector}] * 512}).encode()  # in advance: encoding would block the server's health route
    server.script = lambda call: call.reply(body)
    response = http.post("/v1/embeddings", json={"model": "m", "input": "a" * 28_000_000, "encoding_format": "base64"})
    assert len(server.received[0].json["input"]) == 28_000_000
    assert response.json()["data"] == [{"embedding": base64.b64encode(struct.pack("<4096f", *vector)).decode()}] * 512
    assert http.post("/v1/embeddings", content=bytes(65 * 2**20)).status_code == 413


@pytest.mark.parametrize("stream", [True, False])
def test_a_client_that_leaves_closes_the_servers_connection(server, http, stream):
    arrived, closed = threading.Event(), threading.Event()

    def wait_for_close(call):
        arrived.set()
        try:
            call.rfile.read(1)
        finally:
            closed.set()

    server.script = wait_for_close
    body = json.dumps({"model": "m", "stream": stream}).encode()
    with socket.create_connection((http.base_url.host, http.base_url.port)) as client:
        client.sendall(b"POST %s HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n%s" % (CHAT.encode(), len(body), body))
        assert arrived.wait(HANG_TIMEOUT_S)
    assert closed.wait(HANG_TIMEOUT_S)
