"""Embeddings on both engines that support them, and malformed server responses."""

import json
from pathlib import Path

import pytest
from engine_subjects import API_KEY, llama_server_engine, llama_server_spec, needs_xllamacpp, openai_spec
from one_call import embedding_request

from roost.cluster.catalogue import ModelSpec
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.upstream.request_body import UpstreamBody


async def numbers(engine, spec: ModelSpec, *texts: str) -> tuple[list[list[float]], int]:
    """Return the vectors of the texts, and their tokens."""
    try:
        model = await engine.load(spec)
        request = UpstreamBody(embedding_request(*(texts or ("the cat", "a dog sat", "the cat"))), spec.name, spec)
        *chunks, finished = [event async for event in model.forward(request, "", None)]
    finally:
        await engine.close()
    return [each["embedding"] for each in json.loads(b"".join(chunk.body for chunk in chunks))["data"]], finished.prompt_tokens


@needs_xllamacpp
async def test_both_engines_embed_texts_alike(tiny_model: Path, completions_server: str, tmp_path: Path) -> None:
    here = llama_server_engine(tmp_path)
    own, read = await numbers(here, llama_server_spec(tiny_model))
    elsewhere, remote_tokens = await numbers(OpenAIEngine(environment={"TEST_KEY": API_KEY}), openai_spec(completions_server))
    assert [len(one) for one in own] == [64, 64, 64]
    assert own[0] == pytest.approx(own[2], abs=1e-5)
    assert own[0] != pytest.approx(own[1], abs=0.1)
    assert [number for one in own for number in one] == pytest.approx([number for one in elsewhere for number in one], abs=1e-4)
    assert read == remote_tokens > 3


@needs_xllamacpp
@pytest.mark.parametrize("pooling", ["cls", "mean"])
async def test_an_input_has_the_same_embedding_alone_and_batched_with_shorter_ones(tiny_model: Path, tmp_path: Path, pooling: str) -> None:
    spec = llama_server_spec(tiny_model, options={"pooling": pooling}, max_parallel=4)
    text = "the cat sat on the mat " * 4
    (alone,), _ = await numbers(llama_server_engine(tmp_path), spec, text)
    among, _ = await numbers(llama_server_engine(tmp_path), spec, "dog", text, "a cat", "the dog sat")
    assert among[1] == pytest.approx(alone, abs=1e-3)
