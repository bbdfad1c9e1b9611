"""Engines and models for tests: what each engine must load and what it must reject."""

import importlib.util
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from one_call import generate_on

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.chat import Prompt
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import (
    Engine,
    GeneratedToken,
    GenerationEvent,
    LoadedModel,
    PrefillProgress,
    Resume,
    ResumePolicy,
    Sampling,
)
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.simulated.engine import SimulatedEngine
from roost.worker.model_files.store.model_store import ModelStore

API_KEY = "only-for-tests"
SERVED_NAME = "tiny"
CONTEXT_TOKENS = 256

GREEDY = Sampling(max_tokens=16)
SAMPLED = Sampling(max_tokens=16, temperature=0.8, top_p=0.9, top_k=50, seed=7)
SETTINGS = {
    "greedy": GREEDY,
    "sampled": SAMPLED,
    "greedy with penalties": replace(GREEDY, presence_penalty=0.5, frequency_penalty=0.3, repeat_penalty=1.2),
    "sampled with penalties": replace(SAMPLED, presence_penalty=0.5, frequency_penalty=0.3, repeat_penalty=1.2),
}


needs_xllamacpp = pytest.mark.skipif(
    importlib.util.find_spec("xllamacpp") is None, reason="xllamacpp is not installed (the extra `llamacpp`)"
)


@dataclass(frozen=True)
class Subject:
    """One engine under the shared suite: how to make it, a model it can load, and sources it cannot."""

    make: Callable[[], Engine]
    spec: ModelSpec
    bad_specs: tuple[ModelSpec, ...]
    prompt: str = "the cat sat"


async def events_of(model: LoadedModel, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> list[GenerationEvent]:
    """Collect a generation's remaining events, without the timing-dependent prefill progress events."""
    async with aclosing(generate_on(model, prompt, sampling, resume)) as events:
        return [event async for event in events if not isinstance(event, PrefillProgress)]


def tokens_in(events: list[GenerationEvent]) -> list[GeneratedToken]:
    return [event for event in events if isinstance(event, GeneratedToken)]


def text_in(events: list[GenerationEvent]) -> str:
    return "".join(token.text for token in tokens_in(events))


def resume_from(tokens: list[GeneratedToken], fingerprint: str, policy: ResumePolicy = ResumePolicy.EXACT) -> Resume:
    return Resume(len(tokens), (), "".join(token.text for token in tokens), fingerprint, policy)


def llama_server_spec(path: Path, **changes: object) -> ModelSpec:
    values = {"name": "tiny", "engine": "llama-server", "source": f"path:{path}", "size_bytes": 1_000_000, "context_tokens": CONTEXT_TOKENS}
    return ModelSpec(**{**values, "max_parallel": 2, **changes})  # type: ignore[arg-type]  # the dataclass checks its fields


def openai_spec(address: str, name: str = SERVED_NAME, **options: str | float) -> ModelSpec:
    chosen: dict[str, str | int | float | bool] = {"api_key_env": "TEST_KEY", **options}
    return ModelSpec("remote", "openai", f"{address}/v1#{name}", context_tokens=0, max_parallel=4, options=chosen)


def simulated_spec(**changes: object) -> ModelSpec:
    values = {"name": "sim", "engine": "simulated", "source": "published", "size_bytes": 10**9, "context_tokens": CONTEXT_TOKENS}
    return ModelSpec(**{**values, "max_parallel": 2, **changes})  # type: ignore[arg-type]  # the dataclass checks its fields


def llama_server_engine(folder: Path, catalogue: Catalogue | None = None, **settings) -> LlamaServerEngine:
    return LlamaServerEngine(EngineContext(files=ModelStore(catalogue or Catalogue(), folder), **settings))


def llama_server_subject(tiny: Path, folder: Path) -> Subject:
    wrong = folder / "wrong.gguf"
    wrong.write_bytes(b"this is no model")
    broken = folder / "broken.gguf"
    broken.write_bytes(tiny.read_bytes()[:200_000])
    bad = tuple(llama_server_spec(path) for path in (folder / "missing.gguf", wrong, broken, folder))
    return Subject(lambda: llama_server_engine(folder), llama_server_spec(tiny), bad)


def openai_subject(address: str) -> Subject:
    bad = (
        openai_spec(address, "another"),
        openai_spec("http://127.0.0.1:9"),
        openai_spec(address, api_key_env="WRONG_KEY"),
        openai_spec(address, api_key_env="ABSENT_KEY"),
    )
    environment = {"TEST_KEY": API_KEY, "WRONG_KEY": "guess"}
    return Subject(lambda: OpenAIEngine(environment=environment), openai_spec(address), bad)


def simulated_subject() -> Subject:
    unreadable = ModelSpec("sim", "llama-server", "path:x.gguf", 1)
    return Subject(lambda: SimulatedEngine(time_scale=0.001), simulated_spec(), (unreadable,))
