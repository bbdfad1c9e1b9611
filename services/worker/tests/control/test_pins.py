"""A pin lasts until an operator ends it, through restarts, crashes and changed settings."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from steered_engine import SteeredEngine
from worker_world import serving, settings_for

from roost.scheduler_driver.admin.codec import command_to_wire
from roost.scheduler_driver.admin.commands import Action, Command, LoadModel, UnloadModel, UnpinModel
from roost.worker.app import RunningWorker
from roost.worker.control.restarts import pins
from roost.worker.control.schedulers.commands import CommandHandler

PIN_A, PIN_B = LoadModel("a", is_pinned=True), LoadModel("b", is_pinned=True)


def write_models(folder: Path, names: str = "abc", size: str = "40MB") -> None:
    (folder / "models.toml").write_text(
        "".join(f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "{size}"\n' for name in names)
    )


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that starts the same worker again."""
    monkeypatch.setattr(pins, "CHECK_S", 0.01)
    write_models(tmp_path)

    def started(engine: SteeredEngine | None = None, **fields: object):
        settings = {"models": tmp_path / "models.toml", "state_dir": tmp_path / "state", "memory": "1GB", "coordinator_host": ""}
        return serving(settings_for(**settings | fields), engine or SteeredEngine())

    return started


async def command(worker: RunningWorker, *actions: Action) -> None:
    """Send commands as a coordinator or a sidecar does."""
    for action in actions:
        result = await CommandHandler(worker.runtime, clock=time.monotonic).execute(command_to_wire(Command("c-1", action)))
        assert not result.code, result.message


def loaded(worker: RunningWorker) -> dict[str, bool]:
    return {name: status.is_pinned for name, status in worker.reporter.state().models.items() if status.is_ready}


async def eventually(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not holds():  # noqa: ASYNC110 - the conditions have no common event
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("node_id", ["worker-1", ""])
async def test_a_pinned_model_is_loaded_and_pinned_after_each_restart(start, node_id: str) -> None:
    async with start(node_id=node_id) as (worker, _):
        await command(worker, PIN_A, LoadModel("b"))
    for _ in range(2):
        async with start(node_id=node_id) as (worker, _):
            await eventually(lambda worker=worker: loaded(worker) == {"a": True})


@pytest.mark.parametrize("ending", [UnpinModel("a"), UnloadModel("a", operator="ada"), UnloadModel("a")])
async def test_an_unpin_and_an_unload_are_remembered(start, ending: Action) -> None:
    async with start() as (worker, _):
        await command(worker, PIN_A, PIN_B, ending)
    engine = SteeredEngine()
    async with start(engine) as (worker, _):
        await eventually(lambda: loaded(worker) == {"b": True})
        assert set(engine.loads) == {"b"}


async def test_workers_that_share_a_state_folder_keep_their_own_pins(start) -> None:
    async with start() as (one, _), start(node_id="worker-2") as (two, _):
        await command(one, PIN_A)
        await command(two, PIN_B)
    async with start() as (one, _), start(node_id="worker-2") as (two, _):
        await eventually(lambda: (loaded(one), loaded(two)) == ({"a": True}, {"b": True}))


async def test_a_pin_outlasts_a_crash_and_new_settings_but_not_the_models_removal(start, tmp_path: Path) -> None:
    engine = SteeredEngine()
    async with start(engine) as (worker, _):
        await command(worker, PIN_A)
        engine.models["a"].crash()
        await eventually(lambda: engine.loads["a"] == 2 and loaded(worker) == {"a": True})
        write_models(tmp_path, size="50MB")
        await worker.reload()
        await eventually(lambda: engine.loads["a"] == 3 and loaded(worker) == {"a": True})
        write_models(tmp_path, "bc")
        await worker.reload()
    async with start() as (worker, _):
        assert not worker.runtime.pins.replicas


async def test_a_pin_waits_for_a_model_that_is_not_listed_yet(start, tmp_path: Path) -> None:
    async with start() as (worker, _):
        await command(worker, PIN_A, PIN_B)
    write_models(tmp_path, "b")
    async with start() as (worker, _):
        await eventually(lambda: loaded(worker) == {"b": True})
        write_models(tmp_path, "ab")
        await worker.reload()
        await eventually(lambda: loaded(worker) == {"a": True, "b": True})


async def test_a_pinned_model_that_cannot_load_is_reported_and_tried_again_until_it_is_unpinned(start) -> None:
    async with start() as (worker, _):
        await command(worker, PIN_A, PIN_B)
    engine = SteeredEngine()
    engine.failing["a"] = engine.refusing["b"] = "not now"
    async with start(engine) as (worker, _):
        await eventually(lambda: set(worker.reporter.state().failing) == {"a", "b"})
        await command(worker, UnpinModel("a"))
        engine.failing.clear()
        engine.refusing.clear()
        await worker.reload()
        await eventually(lambda: loaded(worker).get("b"))
        assert not loaded(worker).get("a")


@pytest.mark.parametrize("content", ["", "[]", '{"version": 2, "models": ["b"]}', '{"version": 1, "models": [1]}'])
async def test_an_unreadable_file_of_pins_stops_nothing_and_is_kept(start, tmp_path: Path, content: str) -> None:
    file = tmp_path / "state" / "pins-worker-1.json"
    file.parent.mkdir()
    file.write_text(content)
    async with start() as (worker, _):
        await command(worker, PIN_A)
        assert loaded(worker) == {"a": True}
    assert file.with_suffix(".unreadable").read_text() == content
