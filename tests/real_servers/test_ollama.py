"""Residency, adoption and the context limit with a real Ollama and tiny random models."""

import json
from datetime import UTC, datetime, timedelta

import gguf
import grpc
import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example, example_cluster, needs, ok
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import create_in_ollama, descendants, eventually, ollama, pss_bytes
from one_call import forward_request
from tiny_encoders import WIDTH, write_tiny_bert
from tiny_gguf import write_tiny_gguf

from roost.cluster.chat import Chat, ChatMessage
from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME, needs("ollama")]
CONTEXT = 256
CHAT, EMBED = "smollm2:135m", "all-minilm:latest"  # the example's names in Ollama
TEMPLATE = "{{ range .Messages }}{{ .Role }} {{ .Content }} {{ end }}assistant"
# Each message fits, so Ollama by itself drops the oldest ones and responds.
LONG_CHAT = [{"role": ("user", "assistant")[turn % 2], "content": "ba " * 60} for turn in range(9)]
LONG_TEXT = "ba " * 2 * CONTEXT


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ollama")
    with ollama(folder, OLLAMA_CONTEXT_LENGTH=str(CONTEXT)) as server:
        create_in_ollama(server, CHAT, write_tiny_gguf(folder / "chat.gguf"), template=TEMPLATE)
        create_in_ollama(server, EMBED, write_tiny_bert(folder / "embed.gguf", pooling=gguf.PoolingType.MEAN))
        yield server


def in_memory(server):
    return {model["name"]: model for model in server.get("/api/ps")["models"]}


def catalogue(server):
    return example("ollama", {"http://127.0.0.1:11434": server.url})


class TestOneWorker:
    @pytest.fixture(scope="class")
    @classmethod
    def roost(cls, server, tmp_path_factory):
        with example_cluster(tmp_path_factory.mktemp("cluster"), catalogue(server)) as roost:
            yield roost

    def test_a_model_without_a_size_counts_as_at_least_its_real_memory(self, roost, server):
        ok(roost.chat("chat"))
        [counted] = [model.size_bytes for model in roost.report().models if model.name == "chat"]
        assert 0 < in_memory(server)[CHAT]["size"] <= counted < roost.report().memory_capacity_bytes / 4
        assert roost.report().memory_used_bytes >= pss_bytes(descendants(server.pid))

    def test_a_stream_without_usage_is_counted(self, roost):
        roost.assert_stream_is_counted("chat")

    @pytest.mark.e2e
    def test_a_model_that_ollama_drops_leaves_the_report_and_loads_again(self, roost, server):
        ok(roost.chat("chat"))
        server.post("/api/generate", model=CHAT, keep_alive=0)
        eventually(lambda: "chat" not in roost.loaded())
        assert CHAT not in in_memory(server)
        ok(roost.chat("chat"))
        assert "chat" in roost.loaded()

    def test_an_embedding_model_loads_and_embeds(self, roost, server):
        body = {"input": ["a b c", "x y"]}
        vectors = [item["embedding"] for item in ok(roost.http.post("/v1/embeddings", json={"model": "embed", **body}))["data"]]
        assert "embed" in roost.loaded()
        assert [len(vector) for vector in vectors] == [WIDTH, WIDTH]
        assert vectors[0] == pytest.approx(server.post("/api/embed", model=EMBED, **body).json()["embeddings"][0], abs=1e-4)

    @pytest.mark.parametrize(
        ("path", "body"),
        [
            pytest.param("/v1/chat/completions", {"messages": LONG_CHAT, "max_tokens": 2}, id="chat"),
            pytest.param("/v1/chat/completions", {"messages": LONG_CHAT, "max_tokens": 2, "stream": True}, id="streamed-chat"),
            pytest.param("/v1/chat/completions", {"messages": [{"role": "user", "content": LONG_TEXT}], "max_tokens": 2}, id="one-message"),
            pytest.param("/v1/messages", {"messages": LONG_CHAT, "max_tokens": 2}, id="messages"),
            pytest.param("/v1/responses", {"input": LONG_CHAT, "max_output_tokens": 16}, id="responses"),
            pytest.param("/v1/completions", {"prompt": LONG_TEXT, "max_tokens": 2}, id="completion"),
            pytest.param("/v1/embeddings", {"input": ["a", "a " * 2 * CONTEXT]}, id="embedding"),
        ],
    )
    def test_a_long_prompt_that_ollama_would_cut_is_rejected(self, roost, server, path, body):
        name, served = ("embed", EMBED) if path == "/v1/embeddings" else ("chat", CHAT)
        response = roost.http.post(path, json={"model": name, **body})
        assert response.status_code == 400, response.text
        assert str(CONTEXT) in response.json()["error"]["message"]
        assert server.http.post(path, json={"model": served, **body}).status_code == 200

    @pytest.mark.parametrize(
        ("path", "body"),
        [("/v1/messages", {"messages": LONG_CHAT[:1], "max_tokens": 16}), ("/v1/responses", {"input": "ba", "max_output_tokens": 16})],
        ids=["messages", "responses"],
    )
    def test_a_prompt_that_fits_is_served_in_other_dialects(self, roost, path, body):
        assert ok(roost.http.post(path, json={"model": "chat", "temperature": 0, **body}))["usage"]["output_tokens"] == 16

    @pytest.mark.parametrize("prompt", [Chat(tuple(ChatMessage(**each) for each in LONG_CHAT)), LONG_TEXT], ids=["chat", "completion"])
    def test_a_long_prompt_is_rejected_over_grpc(self, roost, prompt):
        with roost.cluster.worker(WORKER) as stub, pytest.raises(grpc.RpcError) as raised:
            list(stub.Forward(forward_request("chat", prompt, max_tokens=2), timeout=HANG_TIMEOUT_S))
        assert raised.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert str(CONTEXT) in raised.value.details()

    @pytest.mark.parametrize("limit", [{}, {"max_tokens": 200}], ids=["unbounded", "bounded"])
    @pytest.mark.parametrize("is_streamed", [False, True], ids=["whole", "streamed"])
    def test_output_ends_with_length_at_the_end_of_the_context(self, roost, limit, is_streamed):
        body = {"model": "chat", "messages": [{"role": "user", "content": "ba " * 70}], "temperature": 0, **limit}
        if is_streamed:
            response = roost.http.post("/v1/chat/completions", json={**body, "stream": True, "stream_options": {"include_usage": True}})
            chunks = [json.loads(line[6:]) for line in response.raise_for_status().text.splitlines() if line.startswith("data: {")]
        else:
            chunks = [ok(roost.http.post("/v1/chat/completions", json=body))]
        assert [choice["finish_reason"] for chunk in chunks for choice in chunk["choices"]][-1] == "length"
        assert chunks[-1]["usage"]["total_tokens"] == CONTEXT

    def test_output_ends_at_the_end_of_the_context_over_grpc(self, roost):
        _, completion = roost.cluster.generate("chat", "ba " * 70, max_tokens=200)
        assert completion.finish_reason == worker_pb2.FINISH_REASON_LENGTH
        assert completion.usage.prompt_tokens + completion.usage.completion_tokens == CONTEXT


def test_after_kill_9_the_model_expires_and_a_restarted_worker_adopts_or_purges_it(server, tmp_path):
    with example_cluster(tmp_path, catalogue(server)) as roost:
        ok(roost.chat("chat"))
        roost.cluster.kill(WORKER)
        assert datetime.fromisoformat(in_memory(server)[CHAT]["expires_at"]) < datetime.now(UTC) + timedelta(minutes=6)

        server.post("/api/generate", model=CHAT, keep_alive=-1)  # or it could expire on a slow machine
        roost.start_worker()
        roost.await_loaded("chat")
        roost.cluster.kill(WORKER)
        assert datetime.fromisoformat(in_memory(server)[CHAT]["expires_at"]) < datetime.now(UTC) + timedelta(minutes=6)

        server.post("/api/generate", model=CHAT, keep_alive=-1)
        roost.start_worker("--memory", str(in_memory(server)[CHAT]["size"] // 2))
        eventually(lambda: CHAT not in in_memory(server))
        assert roost.loaded() == set()
        roost.stop_worker()
        assert CHAT in in_memory(server)  # as it was found
    server.post("/api/generate", model=CHAT, keep_alive=0)
    eventually(lambda: not in_memory(server))


def test_an_adopted_ollama_needs_no_catalogue_and_a_later_model_appears(server, tmp_path):
    with example_cluster(tmp_path, "", "--adopt", server.url) as roost:
        assert set(roost.sizes()) == {CHAT, "all-minilm"}
        ok(roost.chat(CHAT))
        ok(roost.http.post("/v1/embeddings", json={"model": EMBED, "input": "a b"}))
        create_in_ollama(server, "later", write_tiny_gguf(tmp_path / "later.gguf", seed=2), template=TEMPLATE)
        eventually(lambda: "later" in roost.offered())
        ok(roost.chat("later"))
        assert "later" in roost.loaded()
        roost.stop_worker()
        assert in_memory(server) == {}


@pytest.mark.parametrize(("keep_alive", "least"), [("2h", timedelta(hours=1)), (-1, timedelta(days=36_500))])
@pytest.mark.sweep(1)
def test_an_adopted_ollama_keeps_a_model_that_it_had_for_as_long_as_it_would_have(server, tmp_path, keep_alive, least):
    server.post("/api/generate", model=CHAT, keep_alive=keep_alive)
    with example_cluster(tmp_path, "", "--adopt", server.url) as roost:
        ok(roost.chat(CHAT))
        ok(roost.http.post("/v1/embeddings", json={"model": EMBED, "input": "a b"}))
        roost.stop_worker()
    left = in_memory(server)
    server.post("/api/generate", model=CHAT, keep_alive=0)
    assert set(left) == {CHAT}
    assert datetime.fromisoformat(left[CHAT]["expires_at"]) > datetime.now(UTC) + least
