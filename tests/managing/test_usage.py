"""Usage, quotas and history in a cluster of real processes."""

import csv
import inspect
import io
import json
import sqlite3
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import httpx
import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster
from scripted_server import ScriptedServer, scripted_server
from tiny_gguf import write_tiny_gguf

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.sim.traces import read_trace

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("usage")]
MESSAGES = [{"role": "user", "content": "hello there"}]
CHAT_ONLY = """
import sys
sys.path.append(sys.argv[2])
from scripted_server import ScriptedHandler, ScriptedServer

server = ScriptedServer(("127.0.0.1", int(sys.argv[1])), ScriptedHandler)
reply = {"choices": [{"message": {"content": "a"}, "finish_reason": "stop"}]}
server.received, server.script = [], lambda call: call.reply(reply, 404 if call.path == "/v1/messages" else 200)
server.serve_forever()
"""
FORMULA = "=1+<b>x"
LARGE = SIMULATED | {"size": "600MB"}
APIS = {
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 6},
    "/v1/responses": {"input": "hello there", "max_output_tokens": 16},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 7},
    "/api/chat": {"messages": MESSAGES, "options": {"num_predict": 8}},
}


def totals(cluster, *words):
    return {row["key"]: row for row in cluster.roost_json("usage", *words)["usage"]}


def past(gateway, key, query=""):
    return gateway.request("GET", f"/admin/v1/requests?{query}", key).json()["requests"]


def counts_in(response):
    """Return the prompt and output tokens that the server has told the client, in any API."""
    lines = [line.removeprefix("data: ") for line in response.text.splitlines()]
    found = {}
    for event in (json.loads(line) for line in lines if line.startswith("{")):
        for part in (event, event.get("message"), event.get("response")):
            if isinstance(part, dict):
                found |= {**part, **(part.get("usage") or {}), **(part.get("timings") or {})}
    if "cache_n" in found:
        return found["cache_n"] + found["prompt_n"], found["predicted_n"]
    if "eval_count" in found:
        return found["prompt_eval_count"], found["eval_count"]
    return found["input_tokens"] + found.get("cache_read_input_tokens", 0), found["output_tokens"]


def over_grpc(gateway, key, model):
    with grpc.insecure_channel(f"127.0.0.1:{gateway.port}") as channel:
        request = inference_pb2.CompleteRequest(model=model, prompt="hello there", sampling={"max_tokens": 5})
        *_, last = inference_pb2_grpc.InferenceStub(channel).StreamComplete(request, metadata=[("authorization", f"Bearer {key}")])
    return last.finished.usage.prompt_tokens, last.finished.usage.completion_tokens


@needs_xllamacpp
def test_totals_equal_llama_cpps_counts_in_every_api_across_a_worker_kill_and_a_coordinator_outage(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        sidecars = [cluster.processes.start_sidecar(name) for name in "vw"]
        for name, sidecar in zip("vw", sidecars, strict=True):
            cluster.start_worker(name, f"--sidecar={sidecar}")
        targets = f"roost://{cluster.address}/{','.join(sidecars)}"
        gateways = [cluster.start_gateway("--require-keys", name=name, targets=targets) for name in ("one", "two")]
        cluster.await_subscribers(4)
        cluster.roost(
            "models", "add", "tiny", "--cluster", "--source", write_tiny_gguf(tmp_path / "tiny.gguf", trained=8192), "--alias", "t"
        )
        cluster.roost("load", "tiny", "--replicas", "2")
        eventually(lambda: len(cluster.roost_json("models", "history")["events"]) == 2)
        key, served = cluster.admin("put", "key", "ada", {}).secret, []

        def call_every_api():
            for is_stream, gateway in enumerate(gateways):
                for path, body in APIS.items():
                    served.append(counts_in(gateway.request("POST", path, key, json={"model": "t", "stream": bool(is_stream), **body})))
                served.append(over_grpc(gateway, key, "tiny"))

        call_every_api()
        body = {"model": "tiny", "prompt": "hello", "max_tokens": 1800, "ignore_eos": True, "temperature": 0, "stream": True}
        prompt_tokens, _ = counts_in(gateways[0].request("POST", "/v1/completions", key, json=body | {"max_tokens": 1}))
        with httpx.stream(
            "POST", f"{gateways[0].url}/v1/completions", json=body, headers={"Authorization": f"Bearer {key}"}, timeout=HANG_TIMEOUT_S
        ) as stream:
            lines = stream.iter_lines()
            next(line for line in lines if line.startswith("data:"))
            cluster.processes.kill(killed := stream.headers["x-roost-worker"])
            assert [line for line in lines if line][-1] == "data: [DONE]"
        eventually(lambda: len(past(gateways[0], key)) == 12)
        [failed_over] = [each for each in past(gateways[0], key) if each["output_tokens"] > 100]
        # The next server may cut the text that it continues into other tokens.
        assert failed_over["output_tokens"] == 1800
        served += [(prompt_tokens, 1), (failed_over["prompt_tokens"], 1800)]
        eventually(
            lambda: (
                (killed, "worker_lost") in [(each["worker"], each["reason"]) for each in cluster.roost_json("models", "history")["events"]]
            )
        )

        cluster.processes.kill("coordinator")
        call_every_api()
        eventually(lambda: sum(int(path.stem.split("-")[2]) for path in (tmp_path / "two/spool").glob("*.batch")) == 5)
        gateways[1].kill()
        gateways[1].start()
        cluster.processes.start_coordinator()
        eventually(lambda: totals(cluster)["ada"]["requests"] >= len(served))
        [total] = cluster.roost_json("usage", "--by", "model")["usage"]
        assert (total["model"], total["requests"], total["failed"], total["estimated"]) == ("tiny", len(served), 0, 0)
        assert [total["prompt_tokens"], total["output_tokens"]] == [sum(column) for column in zip(*served, strict=True)]
        assert total["cached_tokens"] > 0
        assert Counter(each["route"] for each in past(gateways[0], key)) == {
            **dict.fromkeys((*APIS, "/roost.api.v1.Inference/StreamComplete"), 4),
            "/v1/completions": 2,
        }
        eventually(lambda: not list(tmp_path.glob("*/spool/*.batch")))
        assert not any(b"hello" in file.read_bytes() for file in (tmp_path / "state").glob("roost.db*"))


def test_a_quota_holds_on_every_gateway_and_across_restarts_and_outages(tmp_path):
    if (until_reset_s := -time.time() % 86_400) < 180:  # quotas start again at midnight
        time.sleep(until_reset_s + 1)
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w")
        first = cluster.start_gateway()
        cluster.await_subscribers(2)
        cluster.admin("put", "model", "m", SIMULATED)
        key = cluster.roost("api-keys", "create", "ada", "--tokens-per-day", "0.02k").strip()
        assert first.chat("m", key, max_tokens=30).status_code == 200
        for path, body in APIS.items():
            refused = first.request("POST", path, key, json={"model": "m", "stream": True, **body})
            assert (refused.status_code, refused.headers["x-should-retry"]) == (429, "false")
            assert 0 < int(refused.headers["retry-after"]) <= 86_400
            assert "T00:00:00Z" in str(refused.json()["error"])
        with pytest.raises(grpc.RpcError) as raised:
            over_grpc(first, key, "m")
        assert raised.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        eventually(lambda: totals(cluster).get("ada", {}).get("failed") == 5)

        cluster.processes.kill("coordinator")
        first.kill()
        first.start()
        assert first.chat("m", key).status_code == 429
        cluster.processes.start_coordinator()
        second = cluster.start_gateway(name="second")
        cluster.await_subscribers(3)
        assert second.chat("m", key).status_code == 429
        cluster.roost("api-keys", "set", "ada", "--tokens-per-day", "none", "--tokens-per-month", "1M")
        assert [each.chat("m", key).status_code for each in (first, second)] == [200, 200]
        for bad in ("0", "-5", "many", "1.5"):
            assert "tokens_per_day" in cluster.roost("api-keys", "set", "ada", f"--tokens-per-day={bad}", code=2)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_worker("w", "--memory=1GB", "--cluster-models=trusted")
        cluster.gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        cluster.admin("put", "model", "m", SIMULATED)
        yield cluster


@pytest.mark.e2e
def test_a_key_reads_only_its_own_records_and_names_stay_text(cluster):
    gateway = cluster.gateway
    ada, bob = (cluster.admin("put", "key", name, {"tenant": tenant}).secret for name, tenant in ((FORMULA, "shop"), ("bob", "lab")))
    assert [gateway.chat("m", ada, n=2).status_code, gateway.chat("m", bob).status_code, gateway.chat("@no", bob).status_code] == [
        200,
        200,
        404,
    ]
    eventually(lambda: len(past(gateway, bob)) == 2)
    assert [(each["key"], each["output_tokens"]) for each in past(gateway, ada)] == [(FORMULA, 6)]
    assert [(each["asked_model"], each["model"]) for each in past(gateway, bob, "outcome=failed")] == [("@no", "")]
    for path in ("requests?key=bob", "usage?tenant=lab", "history", "timeline", "keys"):
        assert gateway.request("GET", f"/admin/v1/{path}", ada).status_code == 403
    assert gateway.request("GET", "/admin/v1/usage").status_code == 401
    for path in ("usage?by=colour", "usage?since=soon", "usage?kye=a", "requests?limit=x", "requests?page=x", "requests?model=%00"):
        assert gateway.request("GET", f"/admin/v1/{path}", ada).status_code == 400
    own = gateway.request("GET", "/admin/v1/usage?by=key,tenant&format=csv", ada)
    assert [(row["key"], row["tenant"]) for row in csv.DictReader(io.StringIO(own.text))] == [(f"'{FORMULA}", "shop")]
    assert f"'{FORMULA}" in cluster.roost("usage", "--csv")
    assert "'@no" in cluster.roost("requests", "--csv", "--key", "bob")
    assert FORMULA in cluster.roost("usage", "--by", "day,key")
    assert FORMULA in cluster.roost("requests", "--since", "1h", "--tenant", "shop")
    metrics = gateway.request("GET", gateway.console.replace("console/", "metrics")).text
    assert 'roost_gateway_usage_tokens_total{kind="output",model="m",tenant="shop"} 6.0' in metrics


def test_a_new_key_does_not_read_the_records_of_a_revoked_namesake(cluster):
    for tenant in ({"tenant": "shop"}, {}, {}):
        key = cluster.admin("put", "key", "heir", tenant).secret
        assert past(cluster.gateway, key) == past(cluster.gateway, key, "until=2020-01-01") == []
        assert all(not row["tenant"] for row in cluster.gateway.request("GET", "/admin/v1/usage?by=tenant", key).json()["usage"])
        assert cluster.gateway.chat("m", key).status_code == 200
        eventually(lambda key=key: len(past(cluster.gateway, key)) == 1)
        cluster.admin("delete", "key", "heir")


def test_choices_count_their_prompt_once(cluster):
    key = cluster.admin("put", "key", "chooser", {}).secret
    usage = cluster.gateway.chat("m", key, n=3).json()["usage"]
    eventually(lambda: past(cluster.gateway, key))
    [record] = past(cluster.gateway, key)
    assert (record["prompt_tokens"], record["output_tokens"]) == (usage["prompt_tokens"], usage["completion_tokens"])


def remote(server, name, **more):
    return {"source": f"http://127.0.0.1:{server.server_port}/v1#{name}", "options": {"listing": "incomplete"}, **more}


def answer(call):
    usage = {"prompt_tokens": 100, "completion_tokens": 100}
    call.reply({"choices": [{"message": {"content": "a"}, "finish_reason": "stop"}], "usage": usage})


def test_queued_requests_end_when_the_quota_is_spent_and_a_running_one_does_not(cluster):
    gateway, may_answer = cluster.gateway, threading.Event()
    key = cluster.admin("put", "key", "batch", {"tokens_per_day": 200}).secret

    with scripted_server() as server, ThreadPoolExecutor(4) as pool:
        server.script = lambda call: (call.request_seen.json["model"] == "free" or may_answer.wait(HANG_TIMEOUT_S), answer(call))
        cluster.admin("put", "model", "narrow", remote(server, "narrow", limits={"parallel": 1}))
        cluster.admin("put", "model", "free", remote(server, "free"))
        try:
            running = pool.submit(gateway.chat, "narrow", key)
            eventually(lambda: any(each.method == "POST" for each in server.received))
            waiting = [pool.submit(gateway.chat, "narrow", key) for _ in range(3)]
            eventually(lambda: "roost_gateway_running 4.0" in gateway.request("GET", gateway.console.replace("console/", "metrics")).text)
            assert gateway.chat("free", key).status_code == 200
            assert [each.result().status_code for each in waiting] == [429] * 3
        finally:
            may_answer.set()
        assert running.result().status_code == 200
    eventually(lambda: len(past(gateway, key)) == 5)
    assert sum(each["prompt_tokens"] + each["output_tokens"] for each in past(gateway, key)) == 400


def test_a_limited_key_cannot_follow_an_alias_that_has_just_moved(cluster):
    with scripted_server() as server:
        server.script = answer
        cluster.admin("put", "model", "open", remote(server, "open", aliases=["talk"]))
        cluster.admin("put", "model", "secret", remote(server, "secret"))
        key = cluster.admin("put", "key", "limited", {"models": ["open"]}).secret
        assert cluster.gateway.chat("talk", key).status_code == 200
        for name, aliases in (("open", []), ("secret", ["talk"])):
            revision = cluster.admin("get", "model", name).revision
            cluster.admin("put", "model", name, remote(server, name, aliases=aliases), revision=revision)
        assert cluster.gateway.chat("talk", key).status_code == 403


def test_a_translated_request_keeps_its_cold_start(cluster, tmp_path):
    (tmp_path / "chat_only.py").write_text(CHAT_ONLY)
    command = [sys.executable, "-I", "-S", str(tmp_path / "chat_only.py"), "{port}", str(Path(inspect.getfile(ScriptedServer)).parent)]
    cluster.admin("put", "model", "cold", {"command": command, "size": "30MB"})
    key = cluster.admin("put", "key", "agent", {}).secret
    assert cluster.gateway.request("POST", "/v1/messages", key, json={"model": "cold", **APIS["/v1/messages"]}).status_code == 200
    eventually(lambda: past(cluster.gateway, key))
    [record] = past(cluster.gateway, key)
    assert record["load_s"] > 0


def test_the_stream_of_a_killed_gateway_is_counted(tmp_path):
    def is_reported():
        with closing(sqlite3.connect(tmp_path / "state/roost.db")) as database:
            return database.execute("SELECT 1 FROM roost_running WHERE output_tokens >= 5").fetchall()

    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w")
        gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        cluster.admin("put", "model", "slow", SIMULATED | {"options": {"time_scale": 1.0}, "limits": {"context_tokens": 100_000}})
        headers = {"Authorization": f"Bearer {cluster.admin('put', 'key', 'ada', {}).secret}"}
        body = {"model": "slow", "prompt": "word " * 80, "max_tokens": 90_000, "stream": True}
        with httpx.stream("POST", f"{gateway.url}/v1/completions", json=body, headers=headers, timeout=HANG_TIMEOUT_S):
            eventually(is_reported)
            gateway.kill()
        [record] = eventually(lambda: cluster.roost_json("requests")["requests"])
        assert (record["outcome"], record["route"], record["prompt_tokens"]) == ("gateway_lost", "/v1/completions", 100)
        assert totals(cluster)["ada"]["output_tokens"] == record["output_tokens"] >= 5


def test_a_cancelled_stream_counts_what_it_used(cluster):
    cluster.admin("put", "model", "slow", SIMULATED | {"options": {"time_scale": 1.0}, "limits": {"context_tokens": 100_000}})
    key = cluster.admin("put", "key", "leaver", {}).secret
    body = {"model": "slow", "prompt": "word " * 80, "max_tokens": 90_000, "stream": True}
    with httpx.stream("POST", f"{cluster.gateway.url}/v1/completions", json=body, headers={"Authorization": f"Bearer {key}"}) as stream:
        events = (line for line in stream.iter_lines() if line.startswith("data:"))
        assert len([next(events) for _ in range(5)]) == 5
    eventually(lambda: past(cluster.gateway, key))
    [record] = past(cluster.gateway, key)
    assert (record["outcome"], record["is_estimate"], record["prompt_tokens"]) == ("cancelled", True, 100)
    assert 5 <= record["output_tokens"] < 90_000


@pytest.mark.parametrize("is_supported", [True, False])
def test_a_servers_counts_are_asked_for_without_changing_the_stream(cluster, is_supported):
    """A stand-in that follows OpenAI's API reference: `include_usage` adds a last event, and a null `usage` to the others."""
    name, usage = f"remote-{is_supported}", {"prompt_tokens": 11, "completion_tokens": 7, "prompt_tokens_details": {"cached_tokens": 4}}
    events = [{"choices": [{"delta": {"content": 'a, "usage": null}'}}]}, {"choices": [{"finish_reason": "stop"}]}]

    def respond(call):
        if not call.request_seen.json.get("stream_options"):
            call.stream([*events, b"data: [DONE]\n\n"])
        elif is_supported:
            call.stream([*(event | {"usage": None} for event in events), {"choices": [], "usage": usage}, b"data: [DONE]\n\n"])
        else:
            call.reply({"error": {"message": "Unrecognized request argument: stream_options"}}, 400)

    with scripted_server() as server:
        server.script = respond
        cluster.admin("put", "model", name, {"source": f"http://127.0.0.1:{server.server_port}/v1#x", "options": {"listing": "incomplete"}})
        key = cluster.admin("put", "key", name, {}).secret
        lines = cluster.gateway.chat(name, key, stream=True).text.splitlines()
    assert [json.loads(line[6:]) for line in lines if line.startswith("data: {")] == events
    eventually(lambda: past(cluster.gateway, key))
    [record] = past(cluster.gateway, key)
    counts = [record[field] for field in ("is_estimate", "cached_tokens", "output_tokens")]
    assert counts == ([False, 4, 7] if is_supported else [True, 0, 1])
    assert record["prompt_tokens"] == 11 or not is_supported


def test_a_record_keeps_a_servers_error_without_the_messages_that_it_quotes(cluster):
    with scripted_server() as server:
        server.script = lambda call: call.reply({"error": {"message": "bad role in {'content': 'a secret'}"}}, 400)
        settings = {"source": f"http://127.0.0.1:{server.server_port}/v1#x", "options": {"listing": "incomplete"}}
        cluster.admin("put", "model", "strict", settings)
        key = cluster.admin("put", "key", "strict", {}).secret
        assert "a secret" in cluster.gateway.chat("strict", key).text
    eventually(lambda: past(cluster.gateway, key))
    assert [record["error"] for record in past(cluster.gateway, key)] == ["bad role in …"]


@pytest.mark.e2e
def test_each_unload_has_its_reason(cluster):
    def last(name):
        return [(each["event"], each["reason"], each["detail"]) for each in cluster.roost_json("models", "history", name)["events"]][:2]

    gateway, operator = cluster.gateway, cluster.admin("put", "key", "root", {"role": "operator"}).secret
    for name in "abcd":
        cluster.admin("put", "model", name, LARGE | ({"idle_unload_s": 1} if name == "d" else {}))
    assert gateway.chat("a").status_code == 200
    for action in ("load", "unload"):
        assert gateway.request("POST", f"/admin/v1/{action}", operator, json={"model": "b"}).status_code == 200
        eventually(
            lambda is_loaded=action == "load": (
                ("b" in gateway.request("GET", "/admin/v1/replicas", operator).json()["replicas"]) == is_loaded
            )
        )
    assert gateway.chat("c").status_code == 200
    cluster.admin("delete", "model", "c")
    assert gateway.chat("d").status_code == 200
    eventually(lambda: [event[1] for event in last("d")] == ["idle", "request"])
    assert last("a") == [("unloaded", "evicted", "b"), ("loaded", "request", "")]
    assert last("b") == [("unloaded", "operator", "root"), ("loaded", "operator", "root")]
    assert last("c")[0][:2] == ("unloaded", "removed")
    assert "root" in cluster.roost("models", "history", "b")
    stays = gateway.request("GET", "/admin/v1/timeline", operator).json()["stays"]
    assert [(stay["model"], stay["reason"]) for stay in stays if stay["model"] in "ab"] == [("a", "evicted"), ("b", "operator")]


@pytest.mark.sweep(0)
def test_capacity_replays_the_clusters_own_requests(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w", "--memory=1GB")
        gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        for name in "ab":
            cluster.admin("put", "model", name, LARGE)
        assert "50" in cluster.roost("capacity", code=2)
        assert {gateway.chat("ab"[number // 5 % 2]).status_code for number in range(60)} == {200}
        eventually(lambda: totals(cluster).get("", {}).get("requests") == 60)
        rows = cluster.roost_json("capacity", "--try", "memory=2x", "--try", "workers=2,pin=a", "--plot", "plot.png")["results"]
        assert [row["requests"] for row in rows] == [60] * 4
        assert rows[0]["loads"] == 12
        assert rows[2]["loads"] == 2 < rows[1]["loads"]
        assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")
        assert "traffic=2x" in cluster.roost("capacity")
        for bad in ("workers=0", "workers=-1", "memory=2", "pin=c", "pin=a,pin=b", "sleep", "traffic=0x", ""):
            assert "try" in cluster.roost("capacity", "--try", bad, code=2)
        cluster.roost("capacity", "--export", "trace.csv")
        assert Counter(row.model for row in read_trace(tmp_path / "trace.csv")) == {"a": 30, "b": 30}
