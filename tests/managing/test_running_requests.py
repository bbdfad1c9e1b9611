"""List and cancel running requests across 2 gateways, with real processes and a simulated model."""

import json
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import managed_cluster

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL]
SLOW = {"engine": "simulated", "source": "published", "size": "10MB", "options": {"profile": "small-l40s"}}
SLOW["limits"] = {"context_tokens": 200_000, "parallel": 4}
ENDLESS = {"model": "slow", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 100_000}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("cluster")) as cluster, ThreadPoolExecutor(8) as cluster.threads:
        for name in ("w1", "w2"):
            cluster.start_worker(name, "--cluster-models=trusted")
        cluster.tokens = {role: new_token() for role in Role}
        (tokens := cluster.folder / "tokens").write_text(
            "".join(f"{line_for(token, role, 'ann')}\n" for role, token in cluster.tokens.items())
        )
        tokens.chmod(0o600)
        make_certificates(cluster.folder)
        tls = (f"--tls-certificate={cluster.folder}/server.pem", f"--tls-key={cluster.folder}/server.key")
        cluster.near, cluster.far = cluster.start_gateway(f"--tokens={tokens}", *tls, name="near"), cluster.start_gateway(name="far")
        cluster.near.url = cluster.near.url.replace("http:", "https:")
        cluster.await_subscribers(4)
        cluster.admin("put", "model", "slow", SLOW)
        cluster.keys = {name: cluster.admin("put", "key", name, {}).secret for name in ("ada", "bob")}
        try:
            yield cluster
        finally:
            cluster.far.kill()  # ends the calls of a failed test


def running(cluster, key):
    return cluster.near.request("GET", "/admin/v1/running", key).raise_for_status().json()["requests"]


def begin(cluster, key, request_id, path="/v1/chat/completions", body=ENDLESS, phase=""):
    phase = phase or ("decode" if body.get("stream") else "running")  # a whole response hides its tokens
    call = cluster.threads.submit(cluster.far.request, "POST", path, cluster.keys[key], {"X-Request-Id": request_id}, json=body)
    eventually(
        lambda: call.done() or (request_id, phase) in [(each["request_id"], each["phase"]) for each in running(cluster, cluster.keys[key])]
    )
    return call


@pytest.mark.parametrize("is_stream", [True, False])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", ENDLESS | {"n": 2}),
        ("/v1/messages", ENDLESS),
        ("/v1/responses", {"model": "slow", "input": "hi", "max_output_tokens": 100_000}),
        ("/api/chat", {"model": "slow", "messages": ENDLESS["messages"], "options": {"num_predict": 100_000}}),
    ],
)
@pytest.mark.sweep(2)
def test_a_cancelled_client_gets_an_error_in_its_format_and_no_worker_goes_on(cluster, path, body, is_stream):
    call = begin(cluster, "ada", "one", path, body | {"stream": is_stream})
    [row] = cluster.roost_json("requests", "--running")["requests"]
    assert (row["key"], row["model"], row["worker"][0], row["tokens"] > 0) == ("ada", "slow", "w", is_stream)
    cluster.roost("cancel", "one")
    response = call.result(HANG_TIMEOUT_S)
    last = json.loads(response.text.strip().splitlines()[-1].removeprefix("data: "))
    assert response.status_code == (200 if is_stream else 499)
    assert "cancelled" in str(last.get("response", last)["error"])
    eventually(lambda: not any(each["busy_slots"] for each in workers(cluster)))
    assert running(cluster, cluster.keys["ada"]) == []
    assert "is not running" in cluster.roost("cancel", "one", code=2)


def workers(cluster):
    return cluster.near.request("GET", "/admin/v1/workers", cluster.tokens[Role.OPERATOR]).json()["workers"]


def test_a_grpc_call_is_cancelled(cluster):
    with grpc.insecure_channel(f"127.0.0.1:{cluster.far.port}") as channel:
        request = inference_pb2.CompleteRequest(model="slow", prompt="hi", sampling={"max_tokens": 100_000})
        call = inference_pb2_grpc.InferenceStub(channel).StreamComplete(
            request, metadata=[("authorization", f"Bearer {cluster.keys['ada']}")]
        )
        [row] = eventually(lambda: running(cluster, cluster.keys["ada"]))
        cluster.roost("cancel", row["request_id"])
        with pytest.raises(grpc.RpcError, match="by an operator") as raised:
            list(call)
    assert raised.value.code() is grpc.StatusCode.CANCELLED


def test_a_keys_holder_sees_and_cancels_only_their_own_also_with_the_same_id(cluster):
    def cancel(holder, **body):
        return cluster.near.request("POST", "/admin/v1/cancel", cluster.keys[holder], json={"request_id": "same", **body}).status_code

    calls = {key: begin(cluster, key, "same") for key in cluster.keys}
    assert [each["key"] for each in running(cluster, cluster.keys["bob"])] == ["bob"]
    assert cluster.near.request("GET", "/admin/v1/running?key=ada", cluster.keys["bob"]).status_code == 403
    assert "--key" in cluster.roost("cancel", "same", code=2)
    assert [cancel("bob", key="ada"), cancel("bob")] == [403, 200]
    assert calls["bob"].result(HANG_TIMEOUT_S).status_code == 499
    assert cancel("bob") == 404
    assert [each["key"] for each in running(cluster, cluster.tokens[Role.OPERATOR])] == ["ada"]
    assert cancel("ada") == 200
    eventually(lambda: cluster.roost_json("requests", "--key=bob", "--outcome=cancelled")["requests"])


def test_one_id_on_two_gateways_is_cancelled_on_the_chosen_one(cluster):
    key, far = cluster.keys["ada"], begin(cluster, "ada", "twice")
    near = cluster.threads.submit(cluster.near.request, "POST", "/v1/chat/completions", key, {"X-Request-Id": "twice"}, json=ENDLESS)
    eventually(lambda: len(running(cluster, key)) == 2)
    for row, call in zip(running(cluster, key), (far, near), strict=True):
        body = {"request_id": "twice", "gateway": row["gateway"]}
        assert len(cluster.near.request("POST", "/admin/v1/cancel", key, json=body).json()["cancelled"]) == 1
        assert call.result(HANG_TIMEOUT_S).status_code == 499


def test_background_work_that_waits_for_a_worker_is_listed_and_cancelled(cluster):
    def drain(**body):
        for name in ("w1", "w2"):
            cluster.near.request("POST", "/admin/v1/drain", cluster.tokens[Role.OPERATOR], json={"worker": name, **body}).raise_for_status()

    drain()
    eventually(lambda: {each["state"] for each in workers(cluster)} == {"draining"})
    call = begin(cluster, "ada", "later", body=ENDLESS | {"service_tier": "flex"}, phase="waiting")
    assert [(each["is_background"], each["worker"]) for each in running(cluster, cluster.keys["ada"])] == [(True, "")]
    cluster.near.request("POST", "/admin/v1/cancel", cluster.keys["ada"], json={"request_id": "later"})
    assert call.result(HANG_TIMEOUT_S).status_code == 499
    drain(resume=True)


OPERATOR, USERS = {Role.OPERATOR}, {Role.OPERATOR, Role.CLIENT}
READERS = {*USERS, Role.MONITOR, Role.GATEWAY, Role.WORKER, Role.SIDECAR, Role.COORDINATOR}
ROUTES = [
    ("GET", "running", None, READERS, 200),
    ("GET", "account", None, READERS, 200),
    ("POST", "cancel", {"request_id": "none"}, USERS, 404),
    ("GET", "workers", None, OPERATOR, 200),
    ("GET", "fits?model=slow", None, OPERATOR, 200),
    ("GET", "quantizations?source=not+a+name", None, OPERATOR, 400),
    ("POST", "drain", {"worker": "absent"}, OPERATOR, 404),
    ("GET", "keys?contains=AD&limit=1", None, OPERATOR, 200),
]


@pytest.mark.parametrize(("method", "path", "body", "allowed", "status"), ROUTES)
def test_each_route_admits_only_its_roles(cluster, method, path, body, allowed, status):
    in_console = f"{cluster.near.console}admin/{path}"
    found = {role: cluster.near.request(method, in_console, token, json=body).status_code for role, token in cluster.tokens.items()}
    assert found == {role: status if role in allowed else 403 for role in Role}
    for role, token in cluster.tokens.items():
        assert cluster.near.request(method, f"/admin/v1/{path}", token, json=body).status_code in {found[role], 403}
    assert [cluster.near.request(method, url, json=body).status_code for url in (in_console, f"/admin/v1/{path}")] == [401, 401]
