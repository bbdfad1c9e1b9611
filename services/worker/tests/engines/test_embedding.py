"""Embeddings on both engines that support them, and malformed server responses."""

import base64
import json
import struct
from contextlib import aclosing
from pathlib import Path

import pytest
from engine_subjects import API_KEY, llama_server_engine, llama_server_spec, needs_xllamacpp, openai_spec

from roost.cluster.embedding import Embedding
from roost.cluster.errors import InvalidField
from roost.worker.engines import boundary
from roost.worker.engines.interface import Engine, Finished, GeneratedToken, PrefillDone, PrefillProgress, Sampling
from roost.worker.engines.openai.embedding import embedding_body, read_embeddings
from roost.worker.engines.openai.engine import OpenAIEngine

CATS = Embedding(("the cat sat", "dog", "the cat sat"))


async def numbers(engine: Engine, spec: object, embedding: Embedding = CATS) -> tuple[list[tuple[float, ...]], int]:
    """Return the embeddings and their prompt token count."""
    try:
        model = await engine.load(spec)  # type: ignore[arg-type]  # a ModelSpec
        async with aclosing(boundary.start(model, embedding, Sampling(1))) as events:
            received = [event async for event in events if not isinstance(event, PrefillProgress)]
    finally:
        await engine.close()
    assert isinstance(received[0], PrefillDone)
    assert isinstance(received[-1], Finished)
    packed = [base64.b64decode(json.loads(token.delta)["embedding"]) for token in received if isinstance(token, GeneratedToken)]
    return [struct.unpack(f"<{len(one) // 4}f", one) for one in packed], received[0].prompt_tokens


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
    (alone,), _ = await numbers(llama_server_engine(tmp_path), spec, Embedding((text,)))
    among, _ = await numbers(llama_server_engine(tmp_path), spec, Embedding(("dog", text, "a cat", "the dog sat")))
    assert among[1] == pytest.approx(alone, abs=1e-3)


def test_dimensions_are_sent_only_when_requested() -> None:
    assert embedding_body("m", Embedding(("a",))) == {"model": "m", "input": ["a"], "encoding_format": "base64"}
    assert embedding_body("m", Embedding(("a",), 8))["dimensions"] == 8


@pytest.mark.parametrize("vector", [[3.0, 4.0, 9.0], base64.b64encode(struct.pack("<3f", 3, 4, 9)).decode()])
def test_dimensions_apply_if_the_server_has_ignored_them(vector: object) -> None:
    response = json.dumps({"data": [{"embedding": vector}]})
    [token], _ = read_embeddings(response, 1, 2)
    assert struct.unpack("<2f", base64.b64decode(json.loads(token.delta)["embedding"])) == pytest.approx((0.6, 0.8))
    with pytest.raises(InvalidField) as raised:
        read_embeddings(response, 1, 4)
    assert raised.value.field == "dimensions"


def test_float_arrays_and_reordered_embeddings_are_parsed() -> None:
    response = {"data": [{"index": 1, "embedding": [0.5]}, {"index": 0, "embedding": "AACAPw=="}], "usage": {"prompt_tokens": 7}}
    tokens, read = read_embeddings(json.dumps(response), 2)
    assert [json.loads(token.delta)["embedding"] for token in tokens] == ["AACAPw==", "AAAAPw=="]
    assert read == 7


@pytest.mark.parametrize("number", [{}, {"index": 0}])
def test_embeddings_without_indexes_follow_the_input_order(number: dict[str, int]) -> None:
    response = {"data": [{**number, "embedding": [1.0]}, {**number, "embedding": [0.5]}], "usage": None}
    tokens, read = read_embeddings(json.dumps(response), 2)
    assert [json.loads(token.delta)["embedding"] for token in tokens] == ["AACAPw==", "AAAAPw=="]
    assert read == 0
    with pytest.raises(ValueError, match="2 embeddings for 3 inputs"):
        read_embeddings(json.dumps(response), 3)


def test_an_error_response_keeps_the_servers_message() -> None:
    with pytest.raises(ValueError, match="out of memory"):
        read_embeddings('{"error": {"message": "out of memory"}}', 1)


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", '{"data": [{"index": 1, "embedding": "x"}]}', '{"data": [{"index": 0, "embedding": ["x"]}]}']
)
def test_a_response_without_embeddings_is_an_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"embedding|Expecting"):
        read_embeddings(text, 1)
