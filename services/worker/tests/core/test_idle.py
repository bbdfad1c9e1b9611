"""Idle models are unloaded after the idle timeout of their catalogue entry."""

from dataclasses import replace

from steered_engine import catalogue_of

from roost.cluster.catalogue import Catalogue
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import StartLoad
from roost.worker.core.worker_core import Capacity, WorkerCore


def core_with(name: str, *, is_pinned: bool = False) -> WorkerCore:
    """Return a core whose model became ready at second 10. Model "short" has a 5 s idle timeout; "long" has none."""
    short, long = catalogue_of(short=40, long=40)
    catalogue = Catalogue([replace(short, name="short", idle_unload_s=5.0), replace(long, name="long")])
    core = WorkerCore("w", catalogue, Capacity(100_000_000, 2, 2), unmeasured_load_s=lambda _: 1.0)
    core.commands.preload(name, 9.0, is_pinned=is_pinned)
    (load,) = (effect for effect in core.effects() if isinstance(effect, StartLoad))
    core.lifecycle.loaded(load.residency, 1, 10.0)
    return core


def is_loaded_at(core: WorkerCore, name: str, now: float) -> bool:
    core.commands.unload_idle(now)
    return core.cache.find(Replica(name)) is CacheResult.HIT


def test_an_idle_model_is_unloaded_at_its_idle_timeout_and_not_before() -> None:
    core = core_with("short")
    assert is_loaded_at(core, "short", 14.9)
    assert not is_loaded_at(core, "short", 15.0)


def test_a_model_without_an_idle_timeout_stays_loaded() -> None:
    assert is_loaded_at(core_with("long"), "long", 1e9)


def test_a_pinned_model_stays() -> None:
    assert is_loaded_at(core_with("short", is_pinned=True), "short", 1e9)


def test_a_request_resets_the_idle_timer() -> None:
    core = core_with("short")
    preload = core.commands.preload("short", 14.0)
    assert is_loaded_at(core, "short", 18.9), "it was used at 14"
    core.release(preload, 19.0)
    assert not is_loaded_at(core, "short", 30.0)
