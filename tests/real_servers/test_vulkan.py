"""llama.cpp's own server on a real GPU back end: Vulkan, with Mesa's software device. It shows real buffers and flags, but no speed.

The built-in llama.cpp is a CPU build, so the worker learns of the card, and of a smaller size for it, from a stand-in.
"""

import platform
import re
from pathlib import Path

import pytest
from example_cluster import ONE_AT_A_TIME, needs
from gpu_worker import gpu_worker
from one_call import Token, run_on, text_request
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import write_tiny_gguf

DRIVER = Path(f"/usr/share/vulkan/icd.d/lvp_icd.{platform.machine()}.json")
pytestmark = [
    pytest.mark.slow,
    ONE_AT_A_TIME,
    needs("llama-server"),
    pytest.mark.skipif(not DRIVER.exists(), reason="not installed: mesa-vulkan-drivers"),
]


@pytest.mark.sweep(0)
async def test_the_preset_answers_from_a_moe_model_with_experts_in_ram_and_within_its_recipe(tmp_path, monkeypatch):
    StandInGpus(tmp_path / "gpus", [40 * MB], vendor="Vulkan").install(monkeypatch)
    monkeypatch.setenv("VK_ICD_FILENAMES", str(DRIVER))
    path = write_tiny_gguf(tmp_path / "m.gguf", experts=64, blocks=8, trained=4096, only_words=True)
    entry = f'[models.m]\npreset = "llama.cpp"\nsource = "path:{path}"\nargs = ["--verbosity", "4"]'
    async with gpu_worker(tmp_path, entry) as running:
        events = run_on(running.runtime, text_request(model="m", prompt="ba be bi bo " * 16, max_tokens=4))
        assert [event.text async for event in events if isinstance(event, Token)]
        spec, output = running.runtime.core.catalogue.get("m"), "\n".join(running.runtime.host.logs.get("m").of_last_run())
    taken = {kind: float(size) * 2**20 for kind, size in re.findall(r"Vulkan0 +(model|KV|compute) buffer size = +([\d.]+) MiB", output)}
    assert taken.keys() == {"model", "KV", "compute"}, output
    assert spec.gpu_setup.host_experts
    assert path.stat().st_size / 10 < taken["model"] < path.stat().st_size * 3 / 4
    assert sum(taken.values()) <= spec.footprint.gpu_bytes
