"""A key's limits hold in every API and under every name, and the JSON routes are for operators alone."""

import datetime as dt
import json
import time

import grpc
import httpx
import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster
from tiny_adapters import write_adapters
from tiny_gguf import write_tiny_gguf

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.client import Client
from roost.cluster.errors import NotAllowed, NotIdentified, QuotaExceeded
from roost.v1 import (
    endpoint_picking_pb2,
    endpoint_picking_pb2_grpc,
    open_inference_pb2,
    open_inference_pb2_grpc,
    worker_pb2,
)

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("api keys")]
CHAT = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 2}
ROUTES = {
    "/v1/chat/completions": CHAT,
    "/v1/completions": {"prompt": "a", "max_tokens": 2},
    "/v1/embeddings": {"input": "a"},
    "/v1/responses": {"input": "a", "max_output_tokens": 16},
    "/v1/messages": CHAT,
    "/v1/messages/count_tokens": CHAT,
    "/tokenize": {"prompt": "a"},
    "/api/chat": {**CHAT, "stream": False, "options": {"num_predict": 2}},
    "/api/generate": {"prompt": "a", "stream": False, "options": {"num_predict": 2}},
    "/api/embed": {"input": "a"},
}
FORBIDDEN = ("other", "other-alias", "tuned", "mixed", "nested", "smollm2-135m-instruct", "opt-1.3b")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_worker("w")
        cluster.gateways = [cluster.start_gateway("--require-keys", name=name) for name in ("gateway-1", "gateway-2")]
        cluster.gateway = cluster.gateways[0]
        cluster.await_subscribers(3)
        add, file = ("models", "add", "--cluster"), write_tiny_gguf(cluster.folder / "tiny.gguf")
        for name in ("mine", "other"):
            cluster.roost(*add, name, "--source", file, "--alias", f"{name}-alias")
        write_adapters(file, [cluster.folder / "lora.gguf"])
        cluster.roost(*add, "tuned", "--base", "mine", "--source", "lora.gguf")
        for name, members in (("own", ["mine"]), ("mixed", ["mine", "other-alias"]), ("nested", ["own", "mixed"])):
            cluster.admin("put", "group", name, {"models": members})
        cluster.admin(
            "put", "model", "endless", SIMULATED | {"options": {"time_scale": 10.0}, "limits": {"context_tokens": 10**6, "parallel": 4}}
        )
        cluster.key = cluster.roost("api-keys", "create", "limited", "--model", "mine").strip()
        cluster.operator = cluster.roost("api-keys", "create", "root", "--role", "operator").strip()
        yield cluster


@pytest.mark.parametrize("path", ROUTES)
def test_a_limited_key_reaches_only_its_model_over_http(cluster, path):
    def status(model):
        return cluster.gateway.request("POST", path, cluster.key, json={"model": model, **ROUTES[path]}).status_code

    assert {model: status(model) for model in FORBIDDEN} == dict.fromkeys(FORBIDDEN, 403)
    assert [status(model) for model in ("mine", "mine-alias", "own")] == [200] * 3


@pytest.mark.parametrize("method", ["chat", "complete", "embed", "count_tokens"])
def test_a_limited_key_reaches_only_its_model_through_the_python_client(cluster, method):
    address = f"127.0.0.1:{cluster.gateway.port}"
    options = {} if method == "embed" else {"max_tokens": 2}
    with Client(address, cluster.key) as client, Client(address, "") as stranger:
        assert getattr(client, method)("own", "a", **options)
        with pytest.raises(NotAllowed):
            getattr(client, method)("mixed", "a", **options)
        with pytest.raises(NotIdentified):
            getattr(stranger, method)("mine", "a", **options)
        assert {model.name for model in client.models()} == {"mine", "own"}


def test_a_stream_that_the_python_client_leaves_frees_its_slot_and_counts_toward_the_quota(cluster):
    key = cluster.roost("api-keys", "create", "small", "--tokens-per-day", "1").strip()
    with Client(f"127.0.0.1:{cluster.gateway.port}", key) as client:
        events = client.stream_complete("endless", "a", max_tokens=100_000)
        next(event for event in events if event.HasField("delta"))
        events.close()
        cluster.processes.await_state(lambda state: not state.workers[0].report.busy_slots)

        def is_refused():
            try:
                client.complete("mine", "a", max_tokens=1)
            except QuotaExceeded as error:
                return error.retry_after_s > 0
            return False

        eventually(is_refused)


def test_keep_alive_0_frees_a_model_only_when_every_key_is_done_with_it(cluster):
    def send(gateway, key, model, **fields):
        body = {"model": model, "stream": False, "options": {"num_predict": 1}, **fields}
        return gateway.request("POST", "/api/generate", key, json=body).status_code

    def is_loaded():
        with cluster.processes.worker("w") as worker:
            resident = worker.ListModels(worker_pb2.ListModelsRequest(), timeout=HANG_TIMEOUT_S).resident
        return any(model.name == "shared" for model in resident)

    (first, second), other = cluster.gateways, cluster.roost("api-keys", "create", "neighbour").strip()
    cluster.admin("put", "model", "shared", SIMULATED | {"aliases": ["shared-alias"], "cold_start_worth_s": 86_400})
    cluster.admin("put", "group", "sharing", {"models": ["shared-alias"]})
    eventually(lambda: send(first, other, "shared", prompt="a") == 200)
    eventually(lambda: send(second, cluster.operator, "shared-alias", prompt="a", keep_alive=0) == 200)
    assert [send(first, cluster.key, model, keep_alive=0) for model in ("shared", "sharing", "absent")] == [403] * 3
    assert is_loaded()
    eventually(lambda: send(second, other, "sharing", keep_alive=0) == 200 and not is_loaded())


@pytest.mark.e2e
def test_no_other_field_or_listing_leads_to_another_model(cluster):
    gateway, key = cluster.gateway, cluster.key
    assert gateway.chat("mine", key, lora=[{"id": 0, "scale": 1}]).status_code == 400
    twice = '{"model": "mine", "prompt": "a", "max_tokens": 1, "model": "other"}'
    assert gateway.request("POST", "/v1/completions", key, content=twice).status_code == 403
    assert gateway.request("POST", "/v1/audio/transcriptions", key, data={"model": "other"}, files={"file": b"x"}).status_code == 403
    assert gateway.request("POST", "/v2/models/other/infer", key, json={"inputs": []}).status_code == 403
    assert gateway.request("POST", "/v1/messages", headers={"x-api-key": key}, json={"model": "other", **CHAT}).status_code == 403
    prompt = {"model": "other", "prompt": "a", "max_tokens": 1}
    assert "not_allowed" in gateway.request("POST", f"{gateway.console}playground", key, json=prompt).text
    assert gateway.models(key) == {"mine", "mine-alias", "own"}
    assert not any("other" in model["name"] for model in gateway.request("GET", "/api/tags", key).json()["models"])


def test_a_limited_key_reaches_only_its_model_over_grpc(cluster):
    def outcome(call):
        try:
            return bool(list(call) if hasattr(call, "__iter__") else call())
        except grpc.RpcError as error:
            return error.code()

    options = {"metadata": [("authorization", f"Bearer {cluster.key}")], "timeout": HANG_TIMEOUT_S}
    with grpc.insecure_channel(f"127.0.0.1:{cluster.gateway.port}") as channel:
        stub, triton = inference_pb2_grpc.InferenceStub(channel), open_inference_pb2_grpc.GRPCInferenceServiceStub(channel)
        text = {"name": "text_input", "datatype": "BYTES", "shape": [1], "contents": {"bytes_contents": [b"a"]}}
        for model, expected in (("mine-alias", True), *((each, grpc.StatusCode.PERMISSION_DENIED) for each in FORBIDDEN)):
            assert (
                outcome(stub.StreamComplete(inference_pb2.CompleteRequest(model=model, prompt="a", sampling={"max_tokens": 1}), **options))
                == expected
            )
            assert outcome(stub.Embed.future(inference_pb2.EmbedRequest(model=model, inputs=["a"]), **options).result) == expected
            assert (
                outcome(triton.ModelInfer.future(open_inference_pb2.ModelInferRequest(model_name=model, inputs=[text]), **options).result)
                == expected
            )
        assert {each.name for each in stub.ListModels(inference_pb2.ListModelsRequest(), **options).models} == {
            "mine",
            "own",
        }
        assert outcome(stub.StreamComplete(inference_pb2.CompleteRequest(model="mine", prompt="a"))) == grpc.StatusCode.UNAUTHENTICATED
        head = endpoint_picking_pb2.ProcessingRequest(request_headers={"end_of_stream": True})
        [picked] = endpoint_picking_pb2_grpc.ExternalProcessorStub(channel).Process(iter([head]), **options)
        assert picked.immediate_response.status.code == 403


def test_a_key_for_an_adapter_or_a_group_gets_no_more_than_that(cluster):
    key = cluster.roost("api-keys", "create", "changing", "--model", "tuned").strip()
    assert [cluster.gateway.chat(model, key).status_code for model in ("tuned", "mine")] == [200, 403]
    cluster.roost("api-keys", "set", "changing", "--model", "mixed")
    assert [cluster.gateway.chat(model, key).status_code for model in ("tuned", "mixed", "nested", "endless")] == [403, 200, 200, 403]
    cluster.roost("api-keys", "set", "changing", "--model", "*")
    assert cluster.gateway.chat("tuned", key).status_code == 200


def test_a_revoked_key_stops_on_every_gateway_and_its_streams_end(cluster):
    key = cluster.roost("api-keys", "create", "leaving").strip()
    body, authorization = {"model": "endless", "prompt": "x", "max_tokens": 900_000, "stream": True}, f"Bearer {key}"
    url, options = f"{cluster.gateway.url}/v1/completions", {"timeout": HANG_TIMEOUT_S, "trust_env": False}
    with (
        httpx.stream("POST", url, json=body, headers={"authorization": authorization}, **options) as response,
        grpc.insecure_channel(f"127.0.0.1:{cluster.gateways[1].port}") as channel,
    ):
        request = inference_pb2.CompleteRequest(model="endless", prompt="x", sampling={"max_tokens": 900_000})
        events = inference_pb2_grpc.InferenceStub(channel).StreamComplete(
            request, metadata=[("authorization", authorization)], timeout=HANG_TIMEOUT_S
        )
        next(events)
        cluster.roost("api-keys", "revoke", "leaving")
        assert [gateway.chat("mine", key).status_code for gateway in cluster.gateways] == [401, 401]
        assert "invalid_api_key" in [line for line in response.iter_lines() if line][-1]
        with pytest.raises(grpc.RpcError) as ended:
            list(events)
        assert ended.value.code() == grpc.StatusCode.UNAUTHENTICATED


def test_a_key_expires(cluster):
    written = cluster.admin("put", "key", "brief", {"expires": "2999-01-01"})
    assert cluster.gateway.chat("mine", written.secret).status_code == 200
    soon = dt.datetime.fromtimestamp(time.time() + 3, dt.UTC).isoformat()
    cluster.admin("put", "key", "brief", {"expires": soon}, revision=written.entry.revision)
    eventually(lambda: cluster.gateway.chat("mine", written.secret).status_code == 401)
    assert written.secret not in cluster.roost("api-keys", "list", "--json")


def test_a_tenant_of_the_database_limits_its_keys(cluster):
    key = cluster.roost("api-keys", "create", "shopper", "--tenant", "shop").strip()
    cluster.roost("tenants", "set", "shop", "requests_per_s=0.001")
    assert [cluster.gateway.chat("mine", key).status_code for _ in range(2)] == [200, 429]
    cluster.roost("tenants", "remove", "shop")
    assert cluster.gateway.chat("mine", key).status_code == 200


def test_a_gateway_that_needs_no_key_still_checks_one_and_takes_any_other_text(cluster):
    gateway = cluster.start_gateway(name="open")
    cluster.await_subscribers(4)
    keys = ("", "sk-anything", "roost-placeholder", cluster.key, "roost-key-unknown")
    assert [gateway.chat("other", key).status_code for key in keys] == [200, 200, 200, 403, 401]
    assert gateway.request("GET", "/admin/v1/keys").status_code == 401


def test_the_json_routes_manage_entries_for_an_operator(cluster):
    def call(method, path, key=cluster.operator, **options):
        return cluster.gateway.request(method, f"/admin/v1/{path}", key, **options)

    path, body = "models/org%2F%C3%A9%20x", {"settings": SIMULATED}
    assert [call("PUT", path, key, json=body).status_code for key in ("", cluster.key)] == [401, 403]
    assert call("GET", "keys", cluster.key).status_code == 403
    assert call("PUT", path, json=body, headers={"Origin": "http://localhost:3000"}).status_code == 403
    created = call("PUT", path, json=body).json()
    assert (created["name"], created["workers"]) == ("org/é x", ["w"])
    assert call("PUT", path, json=body).status_code == 409
    assert (
        call("PUT", path, json={"settings": SIMULATED | {"size": []}, "revision": created["revision"]}).json()["error"]["param"] == "size"
    )
    for bad in (b"{", b"[]", b'{"settings": 1}', b'{"settings": {}, "revision": -1}', b'{"setings": {}}'):
        assert call("PUT", path, content=bad).status_code == 400
    assert call("POST", "load", json={"model": "org/é x", "pin": True}).json() == {"workers": ["w"]}
    eventually(lambda: call("GET", "replicas").json()["replicas"].get("org/é x") == [{"worker": "w", "is_ready": True, "pinned": True}])
    assert call("DELETE", path, params={"revision": created["revision"] + 1}).status_code == 409
    assert [call("DELETE", path).status_code, call("GET", path).status_code, call("GET", "nothing").status_code] == [200, 404, 404]
    assert all("sha256" not in each["details"] for each in call("GET", "keys").json()["keys"])


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "http://localhost:3000"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "rebound.example"}, 403),
        ({"X-Forwarded-For": "192.0.2.1"}, 403),
        ({"Content-Type": "text/plain"}, 400),
    ],
)
def test_another_origin_cannot_write_through_the_console(cluster, headers, status):
    revision = cluster.admin("status").revision
    url = f"{cluster.gateway.console}admin/keys/intruder"
    response = cluster.gateway.request("PUT", url, cluster.operator, headers=headers, json={"settings": {}})
    assert (response.status_code, cluster.admin("status").revision) == (status, revision)


def test_a_console_write_that_is_denied_is_logged(cluster):
    gateway = cluster.gateway
    for name, key, headers in (("revoked", "roost-key-unknown", {}), ("foreign", cluster.operator, {"Origin": "http://localhost:3000"})):
        assert gateway.request("DELETE", f"{gateway.console}admin/keys/{name}", key, headers, json={}).status_code in (401, 403)
        eventually(lambda name=name: f"admin/keys/{name}" in gateway.log.read_text())


def test_a_limited_key_sees_only_its_models_in_the_console(cluster):
    def seen(key):
        headers, url = {"Authorization": f"Bearer {key}"}, f"{cluster.gateway.console}events"
        with httpx.stream("GET", url, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False) as response:
            return json.loads(next(response.iter_lines()).removeprefix("data: "))

    assert [cluster.gateway.chat(model, cluster.operator).status_code for model in ("mine", "other")] == [200, 200]
    eventually(lambda: {"mine", "other"} <= set(seen(cluster.operator)["models"]))
    assert seen(cluster.key)["models"] == ["mine"]
    assert "other" not in json.dumps(seen(cluster.key)).replace('"other": ', "")  # that key is the memory of other programs
    assert set(cluster.gateway.request("GET", f"{cluster.gateway.console}playground", cluster.key).json()["models"]) == {"mine", "own"}


def test_the_listings_show_how_much_of_a_quota_is_used(cluster):
    def get(path, key):
        return cluster.gateway.request("GET", f"/admin/v1/{path}", key).json()

    key = cluster.roost("api-keys", "create", "metered", "--tokens-per-day", "1,000,000", "--expires", "9999-12-31T23:59:59-12:00").strip()
    tokens = cluster.gateway.chat("mine", key).json()["usage"]["total_tokens"]
    eventually(lambda: get("keys/metered", cluster.operator)["used"] == {"tokens_per_day": tokens})
    assert get("quota", key) == {"settings": {"tokens_per_day": 10**6}, "used": {"tokens_per_day": tokens}}
    assert f"{tokens} of 1,000,000" in cluster.roost("api-keys", "list")


def test_the_routes_store_typed_values_in_one_form_and_reject_unreadable_ones(cluster):
    def put(path, **settings):
        return cluster.gateway.request("PUT", f"/admin/v1/{path}", cluster.operator, json={"settings": settings})

    assert put("tenants/research", **{"At-Once": "1,000"}).json()["settings"] == {"at_once": 1000}
    assert put("keys/typed", tokens_per_day="2M", expires="Never").json()["settings"] == {"tokens_per_day": 2_000_000}
    assert put("models/typed", **SIMULATED, idle_unload_s="5m", workers="w").json()["settings"]["idle_unload_s"] == 300
    assert any("research" in warning for warning in put("keys/typo", tenant="reserch").json()["warnings"])
    nested = json.loads('{"a":' * 600 + "1" + "}" * 600)
    rejected = [
        put("tenants/Research"),
        put("keys/bad", tenant="Research"),
        put("keys/bad", expires="6M"),
        put("tenants/bad", weight=nested),
        put("tenants/bad", at_once="1,5"),
        put("models/bad", **SIMULATED, idle_unload_s=10**400),
        put("groups/bad", models=["mine"], weights=[10**400]),
    ]
    assert [each.status_code for each in rejected] == [400] * len(rejected)
