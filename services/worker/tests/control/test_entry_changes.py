"""Whatever happens meanwhile, a loaded model ends up with the recipe of its entry, or with its last working one and a reported failure."""

import asyncio
import os
import random
from contextlib import aclosing, asynccontextmanager, suppress

import pytest
from foreground import eventually
from one_call import run_on, text_request
from steered_engine import MB, SteeredEngine
from tiny_gguf import write_tiny_gguf
from worker_world import settings_for

from roost.cluster.errors import ModelInUse, ModelLoadFailed, UnknownModel
from roost.worker.app import worker
from roost.worker.core.cache.residency import Stage

BROKEN = 13  # as an entry's options.threads
NAMES = "abc"


class FileEngine(SteeredEngine):
    """A stand-in for llama.cpp that closes slowly, and remembers which file each model has read."""

    def __init__(self):
        super().__init__()
        self.may_load = asyncio.Event()
        self.may_load.set()

    async def load(self, spec):
        await self.may_load.wait()
        inode = os.stat(spec.source.removeprefix("path:")).st_ino  # noqa: PTH116
        await asyncio.sleep(self.close_s)
        if spec.options["threads"] == BROKEN:
            raise ModelLoadFailed(spec.name, "it cannot count to 13")
        model = await super().load(spec)
        model.inode = inode
        return model


class Machine:
    """A worker with the file that its operator edits."""

    def __init__(self, folder):
        self.folder, self.engine, self.events = folder, FileEngine(), []
        self.entries = {name: {"threads": 1, "size": 10, "alias": 0} for name in NAMES}
        for name in NAMES:
            self.replace_file(name)
        self.write()

    def replace_file(self, name):
        path = self.folder / f"{name}.gguf"
        with suppress(FileNotFoundError):
            os.link(path, self.folder / f"old-{path.stat().st_ino}")  # keeps its inode from being used again
        write_tiny_gguf(self.folder / "new.gguf", trained=32_768).replace(path)

    def write(self):
        tables = (
            f'[models.{name}]\nsource = "path:{self.folder}/{name}.gguf"\nsize = "{each["size"]}MB"\n'
            f'aliases = ["{name}-{each["alias"]}"]\noptions.threads = {each["threads"]}\n'
            for name, each in self.entries.items()
        )
        (self.folder / "models.toml").write_text("# models\n" + "".join(tables))

    async def edit(self, name, **settings):
        self.entries[name] = self.entries.get(name, {"threads": 1, "size": 10, "alias": 0}) | settings
        self.write()
        await self.running.reload()

    async def remove(self, name):
        self.entries.pop(name, None)
        self.write()
        await self.running.reload()

    async def ask(self, name, words=1):
        async with aclosing(run_on(self.runtime, text_request(model=name, prompt="word " * words, max_tokens=2))) as events:
            async for _ in events:
                await asyncio.sleep(0)
        return self.engine.models[name].spec

    async def until(self, holds):
        await asyncio.to_thread(eventually, holds)

    def is_quiet(self):
        cache = self.runtime.core.cache
        return not cache.has_waiting and all(each.stage is Stage.READY and not each.is_in_use for each in list(cache.resident))

    def failures(self, name):
        return [each.detail for each in self.events if (each.model, each.event) == (name, "load_failed")]


@asynccontextmanager
async def machine_in(folder, memory_mb=2000):
    machine = Machine(folder)
    settings = settings_for(models=folder / "models.toml", models_dir=folder / "cache", memory=memory_mb * MB, gpu_share=0)
    async with worker(settings, {"llama-server": machine.engine}) as machine.running:
        machine.runtime = machine.running.runtime
        machine.runtime.host.history.on_event = machine.events.append
        yield machine


async def test_a_request_during_the_close_gets_the_new_entry_and_the_history_names_the_difference(tmp_path):
    async with machine_in(tmp_path) as machine:
        await machine.ask("a")
        machine.engine.close_s = 0.2
        await machine.edit("a", threads=2)
        assert (await machine.ask("a")).options["threads"] == 2
        [unloaded] = [each for each in machine.events if each.event == "unloaded"]
        assert (unloaded.reason, "options.threads" in unloaded.detail, machine.engine.loads["a"]) == ("changed", True, 2)


async def test_a_sole_replica_returns_to_its_working_recipe_and_fails_no_request(tmp_path):
    async with machine_in(tmp_path) as machine:
        await machine.runtime.load("a", is_pinned=True)
        await machine.edit("a", threads=BROKEN, alias=1)
        assert {spec.options["threads"] for spec in await asyncio.gather(*(machine.ask("a") for _ in range(8)))} == {1}
        assert len(machine.failures("a")) == 1
        assert machine.runtime.core.catalogue.get("a-1").name == "a"
        await machine.until(lambda: machine.runtime.core.cache.pinned_bytes)

        await machine.runtime.unload("a")
        assert (await machine.ask("a")).options["threads"] == 1
        await machine.edit("b", threads=2)
        assert len(machine.failures("a")) == 1
        await machine.running.reload()  # as on SIGHUP
        await machine.until(lambda: len(machine.failures("a")) == 2)
        await machine.edit("a", threads=3)
        assert (await machine.ask("a")).options["threads"] == 3


@pytest.mark.parametrize(("old", "new", "served"), [(1, BROKEN, 1), (BROKEN, 2, 2)])
async def test_of_two_entries_around_an_edit_during_a_load_the_one_that_works_serves(tmp_path, old, new, served):
    async with machine_in(tmp_path) as machine:
        await machine.edit("a", threads=old)
        machine.engine.may_load.clear()
        request = asyncio.create_task(machine.ask("a"))
        await machine.until(lambda: machine.runtime.host.is_changing)
        await machine.edit("a", threads=new)
        machine.engine.may_load.set()
        assert (await request).options["threads"] == served


async def test_an_entry_that_cannot_fit_does_not_even_restart_the_model(tmp_path):
    async with machine_in(tmp_path) as machine:
        before = await machine.ask("a")
        reserved = machine.runtime.core.cache.used_bytes
        await machine.edit("a", size=100_000)
        assert (await machine.ask("a"), machine.runtime.core.cache.used_bytes, machine.engine.loads["a"]) == (before, reserved, 1)


async def test_a_removed_model_is_not_kept_although_its_last_change_has_failed(tmp_path):
    async with machine_in(tmp_path) as machine:
        await machine.ask("a")
        await machine.edit("a", threads=BROKEN)
        await machine.ask("a")
        await machine.remove("a")
        with pytest.raises(UnknownModel):
            await machine.ask("a")
        await machine.edit("a", threads=BROKEN)
        with pytest.raises(ModelLoadFailed):
            await machine.ask("a")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.sweep(4)
async def test_once_it_is_quiet_every_loaded_model_has_the_recipe_of_its_entry_or_a_reported_failure(tmp_path, seed):
    async def request(name, words):
        with suppress(UnknownModel, ModelLoadFailed):  # it was removed, or had no working settings when it broke
            spec = await machine.ask(name, words)
            assert spec.options["threads"] != BROKEN

    async def unload(name):
        with suppress(UnknownModel, ModelInUse, ModelLoadFailed):
            await machine.runtime.unload(name)

    rng = random.Random(seed)
    async with machine_in(tmp_path, memory_mb=rng.choice((250, 2000))) as machine:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(60):
                name, machine.engine.close_s = rng.choice(NAMES), rng.choice((0, 0.002, 0.02))
                match rng.choice(("ask", "ask", "ask", "grow", "edit", "edit", "break", "alias", "file", "remove", "unload")):
                    case "ask" | "grow" as step:
                        tasks.create_task(request(name, 1 if step == "ask" else rng.choice((3000, 9000))))
                    case "edit":
                        await machine.edit(name, threads=rng.randrange(1, 4), size=rng.choice((10, 20)))
                    case "break":
                        await machine.edit(name, threads=BROKEN)
                    case "alias":
                        await machine.edit(name, alias=rng.randrange(3))
                    case "file":
                        machine.replace_file(name)
                        tasks.create_task(request(name, 1))
                    case "remove":
                        await machine.remove(name)
                    case "unload":
                        tasks.create_task(unload(name))
                await asyncio.sleep(rng.choice((0, 0, 0.003)))
        core = machine.runtime.core
        await machine.until(lambda: machine.is_quiet() and set(core.catalogue.names) == machine.entries.keys())

        for resident in core.cache.resident:
            model, entry = machine.engine.models[resident.model], machine.entries[resident.model]
            if entry["threads"] == BROKEN:
                assert machine.failures(resident.model)
            else:
                assert (model.spec.options["threads"], model.spec.size_bytes) == (entry["threads"], entry["size"] * MB)
            assert model.inode == (tmp_path / f"{resident.model}.gguf").stat().st_ino
            assert resident.size_bytes == model.spec.memory_bytes
        assert machine.engine.memory_mb == sum(machine.engine.models[each.model].spec.size_bytes // MB for each in core.cache.resident)
