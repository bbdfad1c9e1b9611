"""The part of bench_sleep.py that runs in vLLM's Python: `wake_speed.py SITE FOLDER GB ROUNDS`.

It prints a line of JSON for each tier. With a GPU, it uses that and the installed vLLM, and SITE is unused.
"""

from __future__ import annotations

import importlib
import json
import mmap
import os
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).parents[2]
sys.path += [str(ROOT / "services/worker/tests/support"), str(ROOT / "services/worker/src/roost/worker/engines/command/vllm/plugin")]
MIB = 2**20
ALLOCATION_BYTES = 64 * MIB  # about the mean of an 8B model's
PLAIN_READS = ((1, 1), (1, 8), (os.cpu_count() or 1, 1), (os.cpu_count() or 1, 8), (16, 8))  # threads, and MiB for each call


def allocate(site: str, count: int) -> tuple[Any, object]:
    """Fill vLLM's pool of weights. Return the plug-in, and what keeps that memory."""
    if torch.cuda.is_available():
        allocator = importlib.import_module("vllm.device_allocator.cumem").CuMemAllocator.get_instance()
        with allocator.use_memory_pool(tag="weights"):
            tensors = [torch.randint(256, (ALLOCATION_BYTES,), dtype=torch.uint8, device="cuda") for _ in range(count)]
        return importlib.import_module("roost_sleep"), tensors
    cuda, noise = importlib.import_module("stand_in_cuda").StandInCuda(site), os.urandom(ALLOCATION_BYTES)
    for _ in range(count):
        cuda.allocate("weights", ALLOCATION_BYTES)[:] = noise
    cuda.is_hollow = True
    plugin: Any = importlib.import_module("roost_sleep")
    plugin.Checksums.of = lambda _, views: [0] * sum(len(view) // plugin.BLOCK_BYTES for view in views)  # a GPU's work, like the copies
    return plugin, cuda


def read_plainly(path: Path, threads: int, call_bytes: int, flags: int) -> float:
    """Return the seconds that threads take to read a file, each its own part, into a buffer of its own."""
    size_bytes, descriptors = path.stat().st_size, [os.open(path, os.O_RDONLY | flags) for _ in range(threads)]
    buffers, calls = [mmap.mmap(-1, call_bytes) for _ in range(threads)], size_bytes // call_bytes

    def read(part: int) -> None:
        for call in range(part * calls // threads, (part + 1) * calls // threads):
            os.preadv(descriptors[part], [buffers[part]], call * call_bytes)

    began_at = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(read, range(threads)))
    elapsed_s = time.perf_counter() - began_at
    for descriptor in descriptors:
        os.close(descriptor)
    return elapsed_s


def measure(backend: Any, path: Path, rounds: int, *, is_cached: bool) -> dict[str, object]:
    def prepare() -> None:
        with path.open("rb") as file:
            os.fsync(file.fileno())
            if not is_cached:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    sleeps, wakes = [], []
    plain: dict[str, list[float]] = {}
    for _ in range(rounds):
        began_at = time.perf_counter()
        backend.suspend()
        sleeps.append(time.perf_counter() - began_at)
        prepare()
        began_at = time.perf_counter()
        backend.resume(None)
        wakes.append(time.perf_counter() - began_at)
        for threads, call_mib in dict.fromkeys(PLAIN_READS):
            for flags in (0,) if is_cached else (0, os.O_DIRECT):
                prepare()
                with suppress(OSError):  # not every file system reads directly
                    seconds = read_plainly(path, threads, call_mib * MIB, flags)
                    plain.setdefault(f"{threads} x {call_mib} MiB{', O_DIRECT' if flags else ''}", []).append(seconds)
    plain_s, how = min((statistics.median(times), how) for how, times in plain.items())
    return {"sleep_s": statistics.median(sleeps), "wake_s": statistics.median(wakes), "plain_s": plain_s, "how": how}


def main() -> None:
    site, folder, size_gb, rounds = sys.argv[1:]
    plugin, _kept = allocate(site, max(1, round(float(size_gb) * 1e9 / ALLOCATION_BYTES)))
    backend = plugin.FileBackend()
    backend.obey("open", folder)
    backend.obey("file", "")
    backend.suspend()
    backend.resume(None)
    path = next(link for link in Path("/proc/self/fd").iterdir() if os.path.realpath(link).startswith(f"{folder}/"))
    facts = {"bytes": path.stat().st_size, "has_gpu": torch.cuda.is_available()}
    for tier in ("page cache", "disk"):
        print(json.dumps(facts | {"tier": tier} | measure(backend, path, int(rounds), is_cached=tier != "disk")), flush=True)


if __name__ == "__main__":
    main()
