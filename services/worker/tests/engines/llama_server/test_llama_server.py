"""The llama-server engine beyond the shared suite: its process, its listener, and resuming from token ids."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import httpx
import psutil
import pytest
from engine_subjects import events_of, llama_server_engine, llama_server_spec, needs_xllamacpp, tokens_in
from tiny_gguf import write_tiny_gguf

from roost.cluster.chat import Chat, ChatMessage, Prompt
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed
from roost.worker.engines.interface import Finished, Resume, Sampling
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.engines.llama_server.model import LlamaServerModel

pytestmark = needs_xllamacpp
LONG = Sampling(max_tokens=200)


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[LlamaServerEngine]:
    engine = llama_server_engine(tmp_path, stall_timeout_s=1.0)
    yield engine
    await engine.close()


@pytest.fixture
async def model(engine: LlamaServerEngine, tiny_model: Path) -> LlamaServerModel:
    return await engine.load(llama_server_spec(tiny_model))


async def test_greedy_decoding_resumes_from_its_text_and_is_marked_approximate(model: LlamaServerModel) -> None:
    tokens = tokens_in(await events_of(model, "the cat", Sampling(max_tokens=16)))
    for cut in (1, 7, 15):
        output = Resume(cut, (), "".join(token.text for token in tokens[:cut]), model.fingerprint)
        first, *rest = await events_of(model, "the cat", Sampling(max_tokens=16), output)
        assert first.approximate_because
        assert rest[-1].completion_tokens == 16


@pytest.mark.parametrize(
    ("options", "batch"),
    [({}, 128), ({"threads": 3}, 384), ({"threads": 16}, 512), ({"batch_tokens": 100}, 100), ({"pooling": "mean"}, 256)],
)
async def test_prefill_on_cpu_uses_small_batches_by_default(
    engine: LlamaServerEngine, tiny_model: Path, options: dict[str, str | int], batch: int
) -> None:
    """Decoding waits for each prefill batch, but an embedding input of the whole context must fit in one."""
    model = await engine.load(llama_server_spec(tiny_model, options={"n_gpu_layers": 0, **options}))
    assert f"batch_tokens={batch};" in model.fingerprint


async def test_the_server_listens_on_a_private_socket_only_and_requires_the_api_key(model: LlamaServerModel) -> None:
    (path,) = {str(each.laddr) for each in psutil.Process(model.pid).net_connections("all") if each.laddr}
    assert Path(path).parent.stat().st_mode & 0o777 == 0o700
    async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport(uds=path), trust_env=False) as client:
        responses = [
            await client.post("http://localhost/completion", json={"prompt": "x"}),
            await client.get("http://localhost/slots"),  # other clients' prompts
            await client.post("http://localhost/slots/0?action=save", json={"filename": "1"}),
        ]
    assert [response.status_code for response in responses] == [httpx.codes.UNAUTHORIZED] * 3


async def test_a_killed_server_is_reported_lost_and_ends_its_generations(model: LlamaServerModel) -> None:
    lost = asyncio.create_task(model.wait_lost())
    os.kill(model.pid, signal.SIGSTOP)
    running = asyncio.create_task(events_of(model, "the cat", LONG))
    await asyncio.sleep(0)
    os.kill(model.pid, signal.SIGKILL)
    with pytest.raises(EngineFailed, match="SIGKILL") as failure:
        await running
    assert failure.value.is_model_lost
    assert "SIGKILL" in await lost


async def test_a_server_that_stalls_with_a_pending_request_is_lost(model: LlamaServerModel) -> None:
    os.kill(model.pid, signal.SIGSTOP)
    lost = asyncio.create_task(model.wait_lost())
    with pytest.raises(EngineFailed, match="for 1 s") as failure:
        await events_of(model, "the cat", LONG)
    assert failure.value.is_model_lost
    assert "for 1 s" in await lost


async def test_tokens_with_a_part_of_a_character_are_counted(model: LlamaServerModel) -> None:
    events = await events_of(model, "the cat", replace(LONG, temperature=5.0, seed=3))  # bytes at random
    assert len(tokens_in(events)) < events[-1].completion_tokens == 200


@pytest.mark.parametrize("prompt", ["the cat", Chat((ChatMessage("user", "the cat"),))], ids=["a text", "a chat"])
async def test_tokens_carry_logprobs(model: LlamaServerModel, prompt: Prompt) -> None:
    tokens = tokens_in(await events_of(model, prompt, Sampling(max_tokens=8, logprobs=2)))
    output = [json.loads(token.delta)["logprobs"]["content"][0] for token in tokens if token.delta]
    assert output
    assert all(one["logprob"] == one["top_logprobs"][0]["logprob"] for one in output)  # greedy takes the likeliest
    assert {len(one["top_logprobs"]) for one in output} == {2}


async def test_a_model_without_a_chat_template_rejects_chat_requests(engine: LlamaServerEngine, tmp_path: Path) -> None:
    model = await engine.load(llama_server_spec(write_tiny_gguf(tmp_path / "base.gguf", chat_template="")))
    with pytest.raises(InvalidField, match=r"options\.chat_template") as rejection:
        await events_of(model, Chat((ChatMessage("user", "the cat"),)), Sampling(max_tokens=3))
    assert rejection.value.field == "messages"


@pytest.mark.parametrize("template", ["llama3", "templates/chat.jinja", "{% if %}"])
async def test_a_template_that_is_none_fails_the_load_by_name(engine: LlamaServerEngine, tmp_path: Path, template: str) -> None:
    with pytest.raises(ModelLoadFailed, match=r"options\.chat_template"):
        await engine.load(llama_server_spec(write_tiny_gguf(tmp_path / "m.gguf"), options={"chat_template": template}))


async def test_prefill_time_is_reported_except_for_cached_prompts(model: LlamaServerModel) -> None:
    prompt = "the cat sat on the mat and the dog sat on the cat " * 3
    first, again = [(await events_of(model, prompt, Sampling(max_tokens=2)))[-1] for _ in range(2)]
    assert isinstance(first, Finished)
    assert isinstance(again, Finished)
    assert 0 < first.prompt_token_s < 1
    assert again.prompt_token_s == 0
