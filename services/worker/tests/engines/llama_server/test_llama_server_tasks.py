"""Embeddings, reranking, vision and chat templates on the real llama.cpp server, with tiny random models."""

import asyncio
import base64
import json
import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import gguf
import pytest
from engine_subjects import llama_server_engine, llama_server_spec, needs_xllamacpp
from recipe_makers import fitted_spec
from stub_hub import stub_hub
from tiny_encoders import write_tiny_bert, write_tiny_projector
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.model_spec import engine_kind
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.engines.llama_server.model import LlamaServerModel
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [needs_xllamacpp, pytest.mark.slow]
CHAT = "/v1/chat/completions"


class Served:
    """Loads one model and forwards requests to it."""

    spec: ModelSpec
    model: LlamaServerModel

    def __init__(self, folder: Path) -> None:
        self.engine = llama_server_engine(folder)

    async def load(self, path: Path, parallel: int = 4, **options: str | int) -> None:
        self.spec = llama_server_spec(path, options=options, max_parallel=parallel)
        self.model = await self.engine.load(self.spec)

    async def post(self, path: str, **fields: object) -> Any:
        request = UpstreamBody(HttpRequest(path, json.dumps(fields).encode()), "tiny", self.spec)
        chunks = [event async for event in self.model.forward(request, "", None) if isinstance(event, HttpChunk)]
        assert chunks[0].status == 200, chunks[0].body
        return json.loads(b"".join(chunk.body for chunk in chunks))

    async def embed(self, *inputs: str) -> list[list[float]]:
        return [one["embedding"] for one in (await self.post("/v1/embeddings", input=inputs))["data"]]

    async def chat(self, content: object) -> tuple[str, int]:
        reply = await self.post(CHAT, messages=[{"role": "user", "content": content}], max_tokens=12, temperature=0)
        return reply["choices"][0]["message"]["content"], reply["usage"]["prompt_tokens"]


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    served = Served(tmp_path)
    yield served
    await served.engine.close()


def image(color: bytes) -> dict[str, object]:
    """Return a content part with a 32 x 32 BMP image of one color."""
    pixels = color * 32 * 32
    bitmap = struct.pack("<2sI4xIIiiHH24x", b"BM", 54 + len(pixels), 54, 40, 32, 32, 1, 24) + pixels
    return {"type": "image_url", "image_url": {"url": f"data:image/bmp;base64,{base64.b64encode(bitmap).decode()}"}}


async def test_a_chat_model_embeds_inputs_longer_than_a_batch_while_it_chats(served: Served, tiny_model: Path) -> None:
    await served.load(tiny_model, n_gpu_layers=0)
    text = "the cat sat on the mat " * 10
    reply, (alone,) = await served.chat("the cat"), await served.embed(text)
    among, concurrent_reply = await asyncio.gather(served.embed("dog", text, "a cat", text + "x"), served.chat("the cat"))
    assert among[1] == pytest.approx(alone, abs=1e-2)
    assert among[3] != pytest.approx(alone, abs=1e-2)
    assert concurrent_reply == reply


async def test_an_embedding_model_uses_the_pooling_in_its_file(served: Served, tmp_path: Path) -> None:
    path, text = write_tiny_bert(tmp_path / "bert.gguf", pooling=gguf.PoolingType.MEAN), "the cat sat on the mat " * 6
    vectors = []
    for options in ({}, {"pooling": "mean"}, {"pooling": "last"}):
        await served.load(path, **options)
        vectors.append((await served.embed("dog", text))[1])
    assert vectors[0] == pytest.approx(vectors[1], abs=1e-4)
    assert vectors[0] != pytest.approx(vectors[2], abs=1e-2)


async def test_an_encoder_loads_with_slots_that_do_not_divide_its_batch(served: Served, tmp_path: Path) -> None:
    await served.load(write_tiny_bert(tmp_path / "bert.gguf", pooling=gguf.PoolingType.MEAN), parallel=3)
    assert len(await served.embed("dog", "cat")) == 2


async def test_a_reranker_scores_each_document_against_the_query(served: Served, tmp_path: Path) -> None:
    await served.load(write_tiny_bert(tmp_path / "bert.gguf", is_reranker=True), pooling="rank")

    async def scores(query: str, *documents: str) -> dict[str, float]:
        results = (await served.post("/v1/rerank", query=query, documents=documents))["results"]
        return {documents[one["index"]]: one["relevance_score"] for one in results}

    ranked = await scores("cat", "a dog", "the cat sat", "fish")
    assert list(ranked.values()) == sorted(set(ranked.values()), reverse=True)
    assert await scores("cat", "fish") == pytest.approx({"fish": ranked["fish"]}, abs=1e-2)
    assert await scores("a long query", "fish") != pytest.approx({"fish": ranked["fish"]}, abs=1e-2)
    assert "/v1/embeddings" not in engine_kind(served.spec.engine).routes(served.spec)


async def test_a_file_without_a_classification_head_is_not_loaded_as_a_reranker(served: Served, tiny_model: Path) -> None:
    with pytest.raises(ModelLoadFailed):
        await served.load(tiny_model, pooling="rank")


@pytest.mark.parametrize("pooling", [None, gguf.PoolingType.RANK])
async def test_a_file_that_was_unread_when_its_request_came_serves_only_its_own_task(served: Served, tmp_path: Path, pooling) -> None:
    query = {"query": "cat", "documents": ["dog", "cat"]}
    await served.load(write_tiny_bert(tmp_path / "rank.gguf", pooling=pooling, is_reranker=True))
    assert len((await served.post("/v1/rerank", **query))["results"]) == 2
    with pytest.raises(InvalidField):
        await served.embed("cat")
    await served.load(write_tiny_bert(tmp_path / "embed.gguf"))
    with pytest.raises(InvalidField):
        await served.post("/v1/rerank", **query)


async def test_a_projector_beside_the_model_makes_the_reply_depend_on_the_image(served: Served, tmp_path: Path) -> None:
    write_tiny_projector(tmp_path / "mmproj.gguf")
    await served.load(write_tiny_gguf(tmp_path / "tiny.gguf"), mmproj="mmproj.gguf")
    red, blue, red_again = [await served.chat([image(color)]) for color in (b"\0\0\xff", b"\xff\0\0", b"\0\0\xff")]
    assert red == red_again != blue
    assert red[1] > (await served.chat("a"))[1]


@pytest.mark.parametrize("name", ["missing.gguf", "tiny.gguf", "~no such user/mmproj.gguf"])
async def test_a_missing_or_wrong_projector_fails_the_check(served: Served, tiny_model: Path, name: str) -> None:
    spec = ModelSpec("tiny", "llama-server", f"path:{tiny_model}", options={"mmproj": name})
    with pytest.raises(ModelLoadFailed, match=r"options\.mmproj"):
        await served.engine.check(fitted_spec(spec, tiny_model))


@pytest.mark.parametrize("name", ["hf:org/repo/mmproj.gguf", "a\0.gguf"])
def test_a_projector_must_be_a_path(tiny_model: Path, name: str) -> None:
    with pytest.raises(InvalidField, match=r"options\.mmproj"):
        llama_server_spec(tiny_model, options={"mmproj": name})


def test_a_projector_counts_against_the_memory_budget(tiny_model: Path, tmp_path: Path) -> None:
    projector, spec = write_tiny_projector(tmp_path / "mmproj.gguf"), llama_server_spec(tiny_model, size_bytes=0)
    recipe = partial(fitted_spec, path=tiny_model)
    assert recipe(replace(spec, options={"mmproj": str(projector)})).memory_bytes > recipe(spec).memory_bytes + projector.stat().st_size


@pytest.mark.parametrize("source", ["{hub}/org/repo/resolve/main/tiny.gguf", "hf:org/repo/tiny.gguf"])
def test_a_projector_is_downloaded_from_beside_a_downloaded_model(tiny_model: Path, tmp_path: Path, source: str) -> None:
    content = write_tiny_projector(tmp_path / "made.gguf").read_bytes()
    with stub_hub() as hub:
        hub.publish("org/repo", "tiny.gguf", tiny_model.read_bytes())
        hub.publish("org/repo", "mmproj.gguf", content)
        spec = ModelSpec("tiny", "llama-server", source.format(hub=hub.address), options={"mmproj": "mmproj.gguf"})
        path = ModelStore(Catalogue(), tmp_path, environment=hub.environment(tmp_path)).prepare(spec, lambda _: None)
    assert path.with_name("mmproj.gguf").read_bytes() == content


async def test_the_server_accepts_the_template_features_of_transformers(served: Served, tiny_model: Path) -> None:
    template = (
        "{{ bos_token }}{% if documents %}{{ documents }}{% endif %}{% for m in messages %}{% generation %}"
        "{{ m.content | tojson(ensure_ascii=false, separators=(',', ':')) }}{% endgeneration %}{% endfor %}{{ strftime_now('%Y') }}"
    )
    await served.load(tiny_model, chat_template=template)
    assert (await served.chat("the cat sat"))[1] > (await served.chat("a"))[1]


@pytest.mark.parametrize(
    ("source", "mmproj", "published"),
    [
        ("hf:org/repo/Q4/tiny.gguf", "../mmproj.gguf", "mmproj.gguf"),
        ("hf:org/repo/Q4/tiny.gguf", "mmproj.gguf", "mmproj.gguf"),
        ("{hub}/org/repo/resolve/main/Q4/tiny.gguf?download=true", "vision/mmproj.gguf", "vision/mmproj.gguf"),
    ],
)
def test_a_projector_is_downloaded_from_anywhere_in_the_repository(
    tiny_model: Path, tmp_path: Path, source: str, mmproj: str, published: str
) -> None:
    content = write_tiny_projector(tmp_path / "made.gguf").read_bytes()
    with stub_hub() as hub:
        hub.publish("org/repo", "Q4/tiny.gguf", tiny_model.read_bytes())
        hub.publish("org/repo", published, content)
        spec = ModelSpec("tiny", "llama-server", source.format(hub=hub.address), options={"mmproj": mmproj})
        store = ModelStore(Catalogue(), tmp_path, environment=hub.environment(tmp_path))
        store.prepare(spec, lambda _: None)
    assert store.files_of(spec)[1].read_bytes() == content
    assert store.files_of(spec)[1] in store.downloads_of([spec]).values()
    assert store.size_on_disk(spec) == len(content) + tiny_model.stat().st_size


def test_a_projector_that_the_user_put_in_the_models_folder_is_not_downloaded(tiny_model: Path, tmp_path: Path) -> None:
    local = write_tiny_projector(tmp_path / "mine.gguf")
    with stub_hub() as hub:
        hub.publish("org/repo", "Q4/tiny.gguf", tiny_model.read_bytes())
        spec = ModelSpec("tiny", "llama-server", "hf:org/repo/Q4/tiny.gguf", options={"mmproj": "../mine.gguf"})
        store = ModelStore(Catalogue(), tmp_path, environment=hub.environment(tmp_path))
        store.prepare(spec, lambda _: None)
    assert store.files_of(spec)[1].samefile(local)
