"""Requests that cannot succeed are rejected before any load, eviction or queueing."""

import asyncio

import pytest
from steered_engine import SteeredEngine, catalogue_of
from worker_world import generate, world

from roost.api.v1 import inference_pb2
from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.worker_state import ModelFailure
from roost.scheduler.state.failures import FIRST_BACKOFF_S, JITTER
from roost.worker.execution.preparation import FAILURE_TTL_S, PreflightChecks

SPEC = ModelSpec("a", "simulated", "published", 1)


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


async def test_a_model_that_cannot_load_evicts_nothing() -> None:
    async with world(catalogue_of(good=80, broken=80)) as made:
        await generate(made.runtime, "good").completed()
        made.engine.refusing["broken"] = "its file is cut"
        for _ in range(4):
            with pytest.raises(ModelLoadFailed, match="its file is cut"):
                await generate(made.runtime, "broken").completed()
        with pytest.raises(ModelLoadFailed, match="its file is cut"):
            await made.runtime.load("broken")
        assert made.engine.loads == {"good": 1}
        assert made.runtime.core.failures.snapshot == {"broken": ModelFailure(1, 0, "its file is cut")}  # the failed check was cached
        assert [residency.model for residency in made.runtime.core.cache.resident] == ["good"]
        assert made.runtime.core.slots.unfinished == 0


async def test_a_chat_request_for_a_model_without_chat_support_loads_nothing() -> None:
    async with world(catalogue_of(good=80, base=80)) as made:
        await generate(made.runtime, "good").completed()
        made.engine.without_chats.add("base")
        with pytest.raises(InvalidField, match="need a chat template") as rejection:
            await generate(made.runtime, "base", prompt="", chat=Chat((ChatMessage("user", "Hi"),))).completed()
        assert inference_pb2.DESCRIPTOR.services_by_name["Inference"].methods_by_name["Complete"].name in str(rejection.value)
        assert made.engine.loads == {"good": 1}


async def test_a_repaired_model_is_loaded() -> None:
    clock, engine = Clock(), SteeredEngine()
    checks = PreflightChecks({"simulated": engine}, clock=clock)
    engine.refusing["a"] = "its server is down"
    with pytest.raises(ModelLoadFailed):
        await checks.check_model(SPEC)
    del engine.refusing["a"]
    with pytest.raises(ModelLoadFailed):
        await checks.check_model(SPEC)
    assert engine.checks["a"] == 1
    clock.now += FAILURE_TTL_S
    await checks.check_model(SPEC)
    await checks.check_model(SPEC)
    assert engine.checks["a"] == 3


async def test_a_changed_entry_is_rechecked_immediately() -> None:
    engine = SteeredEngine()
    checks = PreflightChecks({"simulated": engine}, clock=Clock())
    engine.refusing["a"] = "x"
    with pytest.raises(ModelLoadFailed):
        await checks.check_model(SPEC)
    del engine.refusing["a"]
    await checks.check_model(ModelSpec("a", "simulated", "published", 2))


async def test_concurrent_requests_for_a_model_share_one_check() -> None:
    engine = SteeredEngine()
    checks = PreflightChecks({"simulated": engine}, clock=Clock())
    tasks = [asyncio.create_task(checks.check_model(SPEC)) for _ in range(5)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    await asyncio.gather(*tasks[1:])
    assert engine.checks["a"] == 1


async def test_a_missing_engine_is_named_in_the_error() -> None:
    with pytest.raises(ModelLoadFailed, match="no engine named simulated"):
        await PreflightChecks({}, clock=Clock()).check_model(SPEC)


async def test_an_oversized_prompt_loads_and_evicts_nothing() -> None:
    catalogue = Catalogue(
        [ModelSpec(name, "simulated", "published", 80_000_000, context_tokens=8, max_tokens=4, default_max_tokens=4) for name in "ab"]
    )
    async with world(catalogue) as made:
        await generate(made.runtime, "a").completed()
        for model in "ab":
            with pytest.raises(InvalidField, match="the context holds 8"):
                await generate(made.runtime, model, "x" * 8000).completed()
        assert made.engine.loads == {"a": 1}
        await generate(made.runtime, "a", "x" * 7999).completed()


async def test_a_resident_model_is_not_checked() -> None:
    async with world() as made:
        await generate(made.runtime).completed()
        made.engine.refusing["a"] = "gone"
        await generate(made.runtime).completed()
        assert made.engine.checks["a"] == 1


def test_a_cached_failure_expires_before_the_scheduler_retries() -> None:
    assert FAILURE_TTL_S < FIRST_BACKOFF_S * (1.0 - JITTER)
