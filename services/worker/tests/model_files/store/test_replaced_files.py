"""A file that is replaced under the same name never goes on answering with its old content. The GGUF models run on the real llama.cpp."""

import hashlib
import json
import os
from contextlib import aclosing

import pytest
from engine_subjects import needs_xllamacpp
from one_call import Token, run_on, text_request
from server_worker import complete, eventually, stand_in, worker_with
from tiny_adapters import write_adapters
from tiny_encoders import write_tiny_projector
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Stage

pytestmark = [needs_xllamacpp, pytest.mark.slow]


def rename_over(path, content):
    path.with_suffix(".new").write_bytes(content)
    path.with_suffix(".new").replace(path)


def overwrite_keeping_mtime(path, content):
    before = path.stat()
    with path.open("r+b") as file:
        file.write(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


EITHER_WAY = pytest.mark.parametrize("put", [rename_over, overwrite_keeping_mtime])


def entry(name, source, more=""):
    return f'[models.{name}]\nsource = "{source}"\n{more}\n'


def serving(folder, *entries):
    return worker_with(folder, "".join(entries), memory="1GB")


async def text(running, model):
    events = run_on(running.runtime, text_request(model=model, prompt="hello world", max_tokens=10))
    return "".join([event.text async for event in events if isinstance(event, Token)])


@EITHER_WAY
async def test_a_pinned_model_and_its_quantized_copy_answer_with_the_new_weights(tmp_path, put):
    old, new = write_tiny_gguf(tmp_path / "m.gguf"), write_tiny_gguf(tmp_path / "new.gguf", seed=2)
    entries = [entry(name, path) + entry(f"{name}-q", f"quantize:{name}:Q8_0") for name, path in (("m", old), ("new", new))]
    async with serving(tmp_path, *entries) as running:
        await running.runtime.load("m", is_pinned=True)
        before = [await text(running, name) for name in ("m", "m-q")]
        put(old, new.read_bytes())
        after = [await text(running, name) for name in ("m", "m-q")]
        assert before != after == [await text(running, name) for name in ("new", "new-q")]
        fingerprints, residency = running.runtime.host.fingerprints(), running.runtime.core.cache.get(Replica("m"))
        assert fingerprints["m"] == fingerprints["new"]
        assert residency.is_pinned
        await text(running, "m")
        assert running.runtime.core.cache.get(Replica("m")) is residency


@EITHER_WAY
async def test_an_adapter_answers_with_its_new_weights(tmp_path, put):
    base, old, new = write_tiny_gguf(tmp_path / "base.gguf"), tmp_path / "a.gguf", tmp_path / "new.gguf"
    write_adapters(base, [old, new])
    async with serving(tmp_path, entry("m", base), entry("a", old, 'base = "m"'), entry("new", new, 'base = "m"')) as running:
        before = await text(running, "a")
        put(old, new.read_bytes())
        assert before != await text(running, "a") == await text(running, "new")


async def test_a_new_projector_restarts_its_model(tmp_path):
    projector = write_tiny_projector(tmp_path / "mmproj.gguf")
    async with serving(tmp_path, entry("m", write_tiny_gguf(tmp_path / "m.gguf"), 'options.mmproj = "mmproj.gguf"')) as running:
        await text(running, "m")
        rename_over(projector, b"not a projector")
        with pytest.raises(ModelLoadFailed, match="mmproj"):
            await text(running, "m")


async def test_a_stated_checksum_is_verified_again(tmp_path):
    path = write_tiny_gguf(tmp_path / "m.gguf")
    async with serving(tmp_path, entry("m", path, f'sha256 = "{hashlib.sha256(path.read_bytes()).hexdigest()}"')) as running:
        await text(running, "m")
        overwrite_keeping_mtime(path, write_tiny_gguf(tmp_path / "new.gguf", seed=2).read_bytes())
        with pytest.raises(ModelLoadFailed, match="sha256"):
            await text(running, "m")


async def test_a_larger_file_gets_more_memory_and_a_deleted_one_keeps_serving(tmp_path):
    path = write_tiny_gguf(tmp_path / "m.gguf")
    async with serving(tmp_path, entry("m", path)) as running:
        answer, before = await text(running, "m"), running.reporter.state().memory_used_bytes
        path.unlink()
        assert await text(running, "m") == answer
        write_tiny_gguf(path, blocks=8)
        await text(running, "m")
        assert running.reporter.state().memory_used_bytes > before


async def test_a_running_request_ends_when_its_mapped_file_is_overwritten(tmp_path):
    path = write_tiny_gguf(tmp_path / "m.gguf")
    async with serving(tmp_path, entry("m", path)) as running:
        request = text_request(model="m", prompt="hello", max_tokens=400)
        async with aclosing(run_on(running.runtime, request)) as events:
            while not isinstance(await anext(events), Token):
                pass
            residency = running.runtime.core.cache.get(Replica("m"))
            with path.open("r+b") as file:
                file.write(write_tiny_gguf(tmp_path / "new.gguf", seed=2).read_bytes())
            await eventually(lambda: residency.stage is not Stage.READY)


@pytest.mark.parametrize("replaced", ["weights/model.safetensors", "lora.gguf"])
async def test_a_started_server_restarts_for_a_file_of_its_folder_or_its_command(tmp_path, replaced):
    (tmp_path / "weights").mkdir()
    (tmp_path / replaced).write_bytes(b"old")
    async with serving(
        tmp_path, stand_in("m", tmp_path, f"lora={tmp_path}/lora.gguf", more=f'source = "path:{tmp_path}/weights"')
    ) as running:
        first = json.loads(await complete(running, "m"))
        (tmp_path / "weights/server.log").touch()
        assert json.loads(await complete(running, "m")) == first
        rename_over(tmp_path / replaced, b"new")
        assert json.loads(await complete(running, "m")) != first
