"""Background work on real processes and a real llama.cpp: it gives way, and its client sees and pays for one response."""

import json
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import eventually
from local_cluster import clean_environment
from managed_cluster import managed_cluster
from tiny_gguf import write_tiny_gguf

from roost.cluster.config_entries import KEY

pytestmark = pytest.mark.slow
CHAT = "/v1/chat/completions"
HELLO = [{"role": "user", "content": "hello"}]
SIMULATED = '[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "100MB"\nlimits.parallel = 2\n'


def text_of(response, *, is_stream):
    if not is_stream:
        return ok(response)["choices"][0]["message"]["content"]
    events = [json.loads(line.removeprefix("data: ")) for line in response.text.splitlines() if line.startswith("data: {")]
    return "".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"])


@needs_xllamacpp
@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.sweep(1)
def test_a_response_that_was_stopped_three_times_equals_an_undisturbed_one(tmp_path, is_stream):
    write_tiny_gguf(tmp_path / "tiny.gguf", trained=4096, only_words=True)
    catalogue = f'[models.tiny]\nsource = "path:{tmp_path}/tiny.gguf"\nlimits = {{ parallel = 1, context_tokens = 4096 }}\n'
    catalogue += 'options = { flash_attn = "off", cache_type_k = "f32", cache_type_v = "f32" }\n'  # rounding would depend on the pauses
    body = {"model": "tiny", "messages": HELLO, "max_tokens": 1500, "ignore_eos": True, "temperature": 0, "cache_prompt": False}
    with example_cluster(tmp_path, catalogue) as roost, ThreadPoolExecutor() as pool:
        undisturbed = ok(roost.http.post(CHAT, json=body))
        flex = body | {"service_tier": "flex", "stream": is_stream}

        def stops():
            return len(re.findall("request_preempted", roost.cluster.log("worker-1")))

        def stopped_three_times(request_id):
            """Return the response's future, or None if it has ended first."""
            pending, before = pool.submit(roost.http.post, CHAT, json=flex, headers={"x-request-id": request_id}), stops()
            for wanted in range(before + 1, before + 4):
                eventually(lambda: any(model.background for model in roost.report().models) or pending.done())
                while stops() < wanted and not pending.done():
                    ok(roost.chat("tiny"))
            return pending if stops() >= before + 3 else None

        tries = ((f"flex-{number}", stopped_three_times(f"flex-{number}")) for number in range(20))
        request_id, pending = next(each for each in tries if each[1] is not None)
        assert text_of(pending.result(), is_stream=is_stream) == undisturbed["choices"][0]["message"]["content"]
        assert '"service_tier":"flex"' in pending.result().text
        assert "service_tier" not in undisturbed
        not_joined = flex | {"stream": False, "stop": "end", "max_tokens": 2}
        assert ok(roost.http.post(CHAT, json=not_joined))["service_tier"] == "flex"
        record = roost.record(request_id)
    assert record.is_background
    assert record.prompt_tokens == undisturbed["usage"]["prompt_tokens"]
    assert record.output_tokens == 1500  # a run that was lost does not count


@pytest.fixture
def cluster(tmp_path):
    """One worker with memory for one of its models."""
    (tmp_path / "models.toml").write_text("".join(SIMULATED.format(name=name) for name in ("chat", "a", "b")))
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("worker-1", f"--models={tmp_path}/models.toml", "--memory=150MB", "--protect=3600")
        yield cluster


def test_background_work_leaves_a_recently_used_model_alone_until_its_wait_limit(cluster):
    secret = cluster.admin("put", KEY, "indexer", {"background": True}).secret
    chatter = cluster.admin("put", KEY, "ada", {}).secret
    gateway = cluster.start_gateway("--background-wait=2")
    cluster.await_subscribers(2)
    ok(gateway.chat("chat", chatter))
    body = {"model": "a", "messages": HELLO, "max_tokens": 2}
    marked = [
        gateway.chat("a", secret),
        gateway.chat("a", chatter, service_tier="flex"),
        gateway.request("POST", CHAT, chatter, headers={"x-roost-priority": "background"}, json=body),
        gateway.request("POST", "/v1/responses", chatter, json={"model": "a", "input": "hi", "service_tier": "flex"}),
    ]
    assert [(each.status_code, each.json()["error"]["code"]) for each in marked] == [(429, "no_capacity")] * 4
    assert list(cluster.processes.state().workers[0].report.loaded_models) == ["chat"]
    ok(gateway.chat("chat", secret))

    def usage():
        rows = cluster.roost_json("usage")["usage"]
        return sum(row["requests"] for row in rows) == 6 and {row["key"]: row["background"] for row in rows}

    assert eventually(usage) == {"ada": 3, "indexer": 2}


def test_a_batch_that_is_killed_and_restarted_gives_every_custom_id_once_per_model(cluster, tmp_path):
    gateway = cluster.start_gateway()
    cluster.await_subscribers(2)
    lines = [json.dumps({"custom_id": f"r{n}", "url": CHAT, "body": {"messages": HELLO, "max_tokens": 8}}) for n in range(30)]
    (tmp_path / "in.jsonl").write_text("\n".join([*lines[:5], "{broken", *lines[5:]]))
    output = tmp_path / "out.jsonl"
    words = ["batch", tmp_path / "in.jsonl", "-o", output, "--model", "a", "--model", "b", "--url", gateway.url, "--concurrency", "3"]
    for rows_before_stop, stop in ((5, signal.SIGKILL), (20, signal.SIGTERM)):
        with subprocess.Popen([sys.executable, "-m", "roost.cli", *map(str, words)], env=clean_environment()) as process:
            eventually(lambda least=rows_before_stop: output.exists() and output.read_text().count("\n") >= least)
            os.kill(process.pid, stop)
            process.wait(HANG_TIMEOUT_S)
    with output.open("a") as file:
        file.write('{"id": "batch_req_12')
    cluster.roost(*words, code=1)
    rows = [json.loads(line) for line in output.read_text().splitlines()]
    assert [row["line"] for row in rows if row["error"]] == [6]
    done = sorted((row["model"], row["custom_id"]) for row in rows if row["response"] and row["response"]["body"]["choices"])
    assert done == sorted((model, f"r{n}") for model in "ab" for n in range(30))
