"""Changes that involve more than one model, a download or the coordinator's turns."""

import asyncio
import itertools
import json
from contextlib import aclosing, asynccontextmanager

import pytest
from foreground import eventually
from one_call import run_on, text_request
from steered_engine import MB, SteeredEngine
from tiny_gguf import write_tiny_gguf
from worker_world import settings_for

from roost.cluster.config_entries import FAILED, MODEL, WAITING
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import AdapterFile
from roost.infra.config.follower import ConfigFollower
from roost.v1.admin_pb2 import ConfigEntry
from roost.worker.adapters.files import AdapterFiles
from roost.worker.app import worker
from roost.worker.control.catalogue.entry_check import EntryCheck
from roost.worker.model_files.store.model_store import ModelStore

BROKEN = {"threads": 13}


class Engine(SteeredEngine):
    async def load(self, spec):
        if spec.options.get("threads") == BROKEN["threads"]:
            raise ModelLoadFailed(spec.name, "it cannot count to 13")
        return await super().load(spec)


class Member:
    """A worker for which the test is the coordinator."""

    def __init__(self, folder):
        self.folder, self.engine, self.revisions = folder, Engine(), itertools.count(1)

    def file(self, name, **settings):
        if not (path := self.folder / f"{name}.gguf").exists():
            write_tiny_gguf(path)
        return {"source": f"path:{path}", "size": "10MB", **settings}

    async def send(self, **models):
        revision = next(self.revisions)
        await self.user.apply(
            [
                ConfigEntry(kind=MODEL, name=name, settings_json=json.dumps(each), details_json="{}", revision=revision)
                for name, each in models.items()
            ]
        )
        assert not self.user.receipt().refusals

    async def give_turn(self, name):
        """Return once the worker has taken the turn, for which it first asks for its peers."""
        self.user.begin_change(name)
        await next(task for task in asyncio.all_tasks() if task.get_name() == f"turn of {name}")

    def stages(self):
        return {each.model: each.stage for each in self.user.receipt().changes}

    async def ask(self, name):
        async with aclosing(run_on(self.runtime, text_request(model=name, prompt="word", max_tokens=1))) as events:
            async for _ in events:
                pass
        return self.engine.models[name].spec

    async def until(self, holds):
        await asyncio.to_thread(eventually, holds)


@asynccontextmanager
async def member_in(folder, monkeypatch):
    member, has_started = Member(folder), asyncio.Event()

    async def follow(follower, _hello, user):
        follower.gives_turns, member.user = True, user
        has_started.set()

    monkeypatch.setattr(ConfigFollower, "run", follow)
    monkeypatch.setattr(EntryCheck, "is_installed", lambda *_: True)
    (folder / "models.toml").write_text("# no models\n")
    settings = settings_for(
        models=folder / "models.toml", models_dir=folder / "cache", memory=2000 * MB, gpu_share=0, cluster_models="trusted"
    )
    async with worker(settings, {"llama-server": member.engine}) as running:
        member.runtime, member.reload = running.runtime, running.reload
        await has_started.wait()
        yield member


@pytest.fixture
def builds_at_once(monkeypatch):
    monkeypatch.setattr(ModelStore, "size_on_disk", lambda *_: 10 * MB)


async def test_a_change_waits_for_its_turn_although_the_file_is_polled_meanwhile(tmp_path, monkeypatch):
    async def poll():
        while True:
            await (member.reload() if await member.reload.is_due() else asyncio.sleep(0))

    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"))
        await member.ask("a")
        polling = asyncio.create_task(poll())
        for threads in range(1, 6):
            await member.send(a=member.file("a", options={"threads": threads}))
            assert member.stages() == {"a": WAITING}
        polling.cancel()


@pytest.mark.parametrize("options", [BROKEN, {"threads": 2}])
async def test_a_replica_keeps_its_turn_until_it_is_back_after_a_failed_change(tmp_path, monkeypatch, options):
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"))
        await member.ask("a")
        member.engine.hold_loads()
        await member.send(a=member.file("a", options=BROKEN))
        await member.give_turn("a")
        await member.until(lambda: member.engine.loads["a"] == 2)
        await member.send(a=member.file("a", options=options))
        assert member.stages()["a"] != WAITING
        member.engine.let_loads()
        await member.until(lambda: member.stages() == ({"a": FAILED} if options == BROKEN else {}))


async def test_a_change_that_is_undone_during_the_close_leaves_the_model_loaded(tmp_path, monkeypatch):
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"))
        await member.ask("a")
        member.engine.close_s = 0.3
        await member.send(a=member.file("a", options={"threads": 2}))
        await member.give_turn("a")
        await member.send(a=member.file("a"))
        await member.until(lambda: member.engine.loads["a"] == 2)


async def test_an_unexpected_error_of_a_download_fails_only_the_change(tmp_path, monkeypatch):
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"))
        before = await member.ask("a")
        monkeypatch.setattr(ModelStore, "fetch", lambda *_: 1 / 0)
        await member.send(a={"source": "hf:org/repo/a.gguf"})
        await member.give_turn("a")
        await member.until(lambda: member.stages() == {"a": FAILED})
        assert await member.ask("a") == before


@pytest.mark.usefixtures("builds_at_once")
async def test_a_quantized_model_returns_to_its_settings_although_their_source_was_removed(tmp_path, monkeypatch):
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"), q={"source": "quantize:a:Q8_0", "size": "5MB"})
        before = await member.ask("q")
        await member.send(q=member.file("q", options=BROKEN))
        await member.give_turn("q")
        assert (await member.ask("q")).source == before.source
        await member.send(q=member.file("q"))
        await member.give_turn("q")
        await member.until(lambda: "a" not in member.runtime.core.catalogue)


@pytest.mark.usefixtures("builds_at_once")
async def test_a_quantized_model_follows_a_source_whose_change_had_to_wait(tmp_path, monkeypatch):
    async with member_in(tmp_path, monkeypatch) as member:
        quantized = {"source": "quantize:a:Q8_0", "size": "5MB"}
        await member.send(a=member.file("a"), q=quantized)
        await asyncio.gather(member.ask("a"), member.ask("q"))
        await member.send(a=member.file("b"), q=quantized)
        await member.give_turn("a")
        await member.ask("q")
        assert member.engine.loads["q"] == 2


async def test_a_model_does_not_start_with_an_adapter_that_was_removed(tmp_path, monkeypatch):
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"), lora=member.file("lora", base="a"))
        member.runtime.preparation.recipes.set_adapters("a", (AdapterFile("lora", str(tmp_path / "lora.gguf"), MB, "digest"),))
        await member.send(a=member.file("a"))
        await member.until(lambda: "lora" not in member.runtime.core.catalogue)
        spec = await member.ask("a")
        assert (spec.adapter_files, member.runtime.core.cache.used_bytes) == ((), spec.memory_bytes)


async def test_a_model_starts_with_an_adapter_whose_entry_has_changed(tmp_path, monkeypatch):
    async def check(_files, spec, _base):
        return AdapterFile(spec.name, spec.source, MB, "digest")

    monkeypatch.setattr(AdapterFiles, "check", check)
    async with member_in(tmp_path, monkeypatch) as member:
        await member.send(a=member.file("a"), lora=member.file("lora", base="a"))
        await member.send(a=member.file("a"), lora=member.file("lora", base="a", aliases=["tuned"]))
        assert [each.name for each in (await member.ask("a")).adapter_files] == ["lora"]
