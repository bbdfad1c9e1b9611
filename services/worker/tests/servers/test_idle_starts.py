"""Which starts count as idle, judged from scripted measurements of their processes."""

import asyncio
from types import SimpleNamespace

import pytest

from roost.cluster.catalogue import parse_catalogue
from roost.worker.engines.command import startup
from roost.worker.engines.command.server_process import ProcessUse

MB = 1_000_000
PRESET = 'preset = "vllm"\nsource = "path:/weights"\n'
SAMPLES = 3


@pytest.mark.parametrize(
    ("entry", "memory_mb", "growth_mb", "is_idle"),
    [
        (PRESET, 30, 0, True),
        (PRESET, 2000, 100, False),
        ('command = ["vllm", "serve", "--port", "{port}"]', 2000, 0, True),
        ('command = ["docker", "run", "-p", "{port}:8000", "image"]', 40, 0, False),
        ('command = ["./start.sh", "{port}"]', 40, 0, False),
        (PRESET + 'options = { program = "in-container.sh", host = "127.0.0.1" }', 40, 0, False),
        (PRESET + 'stop_command = ["./stop.sh"]', 2000, 0, False),
        (PRESET + 'args = ["--distributed-executor-backend", "ray"]', 2000, 0, False),
    ],
)
async def test_a_silent_start_is_idle_only_if_its_work_would_be_seen(monkeypatch, entry, memory_mb, growth_mb, is_idle):
    monkeypatch.setattr(startup, "STALL_S", 0.001)
    spec, reported, is_done = parse_catalogue(f"[models.a]\n{entry}", "models.toml").get("a"), [], asyncio.Event()
    process = SimpleNamespace(measure=lambda: ProcessUse((memory_mb + growth_mb * len(reported)) * MB, 1.0))

    def on_idle(seconds):
        reported.append(seconds)
        if len(reported) > SAMPLES:
            is_done.set()

    watching = asyncio.create_task(startup.watch_work(spec, process, SimpleNamespace(count=0), on_idle))
    watching.add_done_callback(lambda _: is_done.set())
    await is_done.wait()
    watching.cancel()
    await asyncio.wait({watching})
    assert watching.cancelled() or watching.exception() is None
    assert any(reported) == is_idle
