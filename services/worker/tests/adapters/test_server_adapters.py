"""LoRA adapters under the vLLM and SGLang presets, against a stand-in for those servers."""

import asyncio
import json
import sys
from contextlib import aclosing
from pathlib import Path

import pytest
import server_worker
from one_call import Token, run_on, text_request
from server_worker import complete, eventually, worker_with

from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.models.tiers import StorageTier
from roost.relay.routes import HttpChunk, HttpRequest

pytestmark = pytest.mark.parametrize("preset", ["vllm", "sglang"])


def base(folder, preset, limit=2):
    program = folder / "server"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{Path(server_worker.__file__).with_name("lora_stand_in.py")}" "$@"\n')
    program.chmod(0o755)
    options = f'options = {{ program = "{program}", max_adapters = {limit}, env.HF_HUB_OFFLINE = 1 }}'
    return f'[models.base]\npreset = "{preset}"\nsource = "hf:org/base"\nsize = "40MB"\n{options}\n'


def adapter(folder, name, rank=8):
    (folder / name).mkdir()
    (folder / name / "adapter_config.json").write_text(json.dumps({"peft_type": "LORA", "r": rank}))
    (folder / name / "adapter_model.safetensors").write_text(name)
    return f'[models.{name}]\nbase = "base"\nsource = "path:{folder / name}"\n'


async def served(running, model):
    facts = json.loads(await complete(running, model))
    return facts["adapter"], facts["loaded"]


async def forward(running, model, **fields):
    request = text_request(model=model, prompt="", http=HttpRequest("/v1/completions", json.dumps({"prompt": "a", **fields}).encode()))
    return json.loads(b"".join([event.body async for event in run_on(running.runtime, request) if isinstance(event, HttpChunk)]))


async def test_adapters_load_on_demand_and_the_least_recently_used_is_unloaded(tmp_path, preset):
    async with worker_with(tmp_path, base(tmp_path, preset) + "".join(adapter(tmp_path, name) for name in "abc")) as running:
        assert [await served(running, name) for name in ("a", "b", "base", "a", "c")] == [
            ("a", ["a"]),
            ("b", ["a", "b"]),
            (None, ["a", "b"]),
            ("a", ["a", "b"]),
            ("c", ["a", "c"]),
        ]
        assert {name: stored.tier for name, stored in running.reporter.state().stored.items()} == {
            "a": StorageTier.READY,
            "c": StorageTier.READY,
        }
        assert await running.runtime.unload("a")
        assert await served(running, "base") == (None, ["c"])
        response = await forward(running, "b")
        assert (response["model"], json.loads(response["choices"][0]["text"])["adapter"]) == ("b", "b")
        with pytest.raises(InvalidField):
            await forward(running, "base", lora_path="b")
        assert running.runtime.core.lifecycle.loads == 1


async def test_an_adapter_in_use_is_not_unloaded_for_another(tmp_path, preset):
    async with worker_with(tmp_path, base(tmp_path, preset, 1) + adapter(tmp_path, "a") + adapter(tmp_path, "b"), slots=4) as running:
        async with aclosing(run_on(running.runtime, text_request(model="a", prompt="hello"))) as events:
            await anext(event async for event in events if isinstance(event, Token))
            waiting = asyncio.create_task(served(running, "b"))
            await eventually(lambda: running.runtime.core.slots.busy == 2)
            assert await served(running, "base") == (None, ["a"])
        assert await waiting == ("b", ["b"])
        assert [each[0] for each in await asyncio.gather(*(served(running, name) for name in "abab"))] == list("abab")


async def test_the_first_adapter_of_a_running_server_restarts_it_with_lora_enabled(tmp_path, preset):
    async with worker_with(tmp_path, base(tmp_path, preset)) as running:
        await served(running, "base")
        (tmp_path / "models.toml").write_text(base(tmp_path, preset) + adapter(tmp_path, "a"))
        await running.reload()
        assert (await served(running, "a"), running.runtime.core.lifecycle.loads) == (("a", ["a"]), 2)


async def test_a_rejected_or_incomplete_adapter_fails_alone(tmp_path, preset):
    text = base(tmp_path, preset, 1) + adapter(tmp_path, "good") + adapter(tmp_path, "large", rank=256) + adapter(tmp_path, "bare")
    (tmp_path / "bare/adapter_model.safetensors").unlink()
    async with worker_with(tmp_path, text) as running:
        for name in ("bare", "large"):
            with pytest.raises(ModelLoadFailed) as raised:
                await served(running, name)
            assert raised.value.name == name
        assert await served(running, "good") == ("good", ["good"])
        assert set(running.runtime.core.failures.snapshot) == {"bare", "large"}
