"""Measure a chat beside a sweep on Roost and Ollama, and what a sweep costs as background work.

    python bench/worker/bench_background.py [--seconds 30] [--lines 1000] [--only chat,throughput,batch]

The models are copies of SmolLM2 135M, set up as in bench_swapping.py. A sweep has 8 closed-loop callers, who pick among 3 models at random.
- chat: one user sends a fourth model a streamed request, and pauses for 2 s. It gives the TTFT, with memory for 2 and 1.
  The sweep is marked as flex work, which Ollama ignores. Ollama gets 1 thread per model: with its defaults, 2 busy models
  spin on each other's cores. A wait is cut off after 30 s.
- throughput: the sweep alone, with memory for 2 models, as background work and as ordinary requests, in turns.
- batch: `roost batch` runs shuffled lines over 8 models, with memory for 2.
"""

import argparse
import itertools
import json
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import httpx
from bench_swapping import CONTENDERS, SwapSetup, chat, write_models

CALLERS = 8
SWEEP_TOKENS = 48
PAUSE_S = 2.0
MAX_WAIT_S = 30.0
CHAT = "/v1/chat/completions"


@contextmanager
def sweep(url: str, models: tuple[str, ...], *, is_flex: bool) -> Iterator[list[int]]:
    """Run a sweep during the block, and yield the statuses of its responses so far. Its open requests end with the server."""
    statuses: list[int] = []
    stop = threading.Event()

    def call(seed: int) -> None:
        rng = random.Random(seed)
        with httpx.Client(timeout=None, trust_env=False) as http, suppress(httpx.HTTPError):  # noqa: S113
            while not stop.is_set():
                body = chat(rng.choice(models), rng.randrange(10**6), SWEEP_TOKENS) | ({"service_tier": "flex"} if is_flex else {})
                statuses.append(http.post(url + CHAT, json=body).status_code)

    for seed in range(CALLERS):
        threading.Thread(target=call, args=(seed,), daemon=True).start()
    try:
        yield statuses
    finally:
        stop.set()


def ttft_s(url: str, model: str, number: int) -> float:
    began, first_s = time.monotonic(), 0.0
    request = httpx.stream("POST", url + CHAT, json=chat(model, number, 8) | {"stream": True}, timeout=MAX_WAIT_S, trust_env=False)
    with suppress(httpx.ReadTimeout), request as response:
        for line in response.raise_for_status().iter_lines():
            if line.startswith("data:") and '"content":""' not in line and not first_s:  # an empty chunk only keeps a stream alive
                first_s = time.monotonic() - began
    return first_s or MAX_WAIT_S


def chat_beside_sweep(contender: str, setup: SwapSetup, seconds: float) -> None:
    model, *swept = setup.models
    with CONTENDERS[contender](setup) as (url, _):
        cold_s, *alone = [ttft_s(url, model, number) for number in range(4)]
    with CONTENDERS[contender](setup) as (url, _), sweep(url, tuple(swept), is_flex=True) as statuses:
        time.sleep(5.0)
        waits: list[float] = []
        end = time.monotonic() + seconds
        for number in itertools.takewhile(lambda _: time.monotonic() < end or len(waits) < 2, itertools.count()):
            waits.append(ttft_s(url, model, number))
            time.sleep(PAUSE_S)
        print(
            f"{contender}, memory for {setup.resident}: alone, cold {cold_s:.2f} s and warm {max(alone):.2f} s; beside the sweep, first "
            f"{waits[0]:.2f} s, then median {statistics.median(waits[1:]):.2f} s and longest {max(waits[1:]):.2f} s; "
            f"sweep: {statuses.count(200)} done, {len(statuses) - statuses.count(200)} failed"
        )


def throughput(setup: SwapSetup, seconds: float) -> None:
    done = {True: 0, False: 0}
    for is_flex in (True, False, False, True):
        with CONTENDERS["roost-built-in"](setup) as (url, _), sweep(url, setup.models[1:], is_flex=is_flex) as statuses:
            time.sleep(seconds)
            done[is_flex] += statuses.count(200)
    print(f"sweep alone: {done[True]} responses as background work, {done[False]} as ordinary requests: {done[True] / done[False]:.2f}x")


def batch(setup: SwapSetup, lines: int) -> None:
    rng, path, output = random.Random(1), setup.folder / "in.jsonl", setup.folder / "out.jsonl"
    rows = [{"custom_id": str(number), "url": CHAT, "body": chat(rng.choice(setup.models), number, 1)} for number in range(lines)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with CONTENDERS["roost-built-in"](setup) as (url, _):
        began = time.monotonic()
        subprocess.run([sys.executable, "-m", "roost.cli", "batch", path, "-o", output, "--url", url], check=True)
        seconds = time.monotonic() - began
    log = next(setup.folder.glob("llama-server-*/worker-1.log")).read_text().rpartition("worker_started")[2]
    print(f"batch: {lines} lines over {len(setup.models)} models in {seconds:.0f} s, with {log.count('model_loaded')} loads")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--lines", type=int, default=1000)
    parser.add_argument("--only", default="chat,throughput,batch")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as other:
        setup = SwapSetup(Path(folder))
        write_models(setup)
        if "chat" in options.only:
            for resident, contender in itertools.product((2, 1), ("roost-built-in", "ollama-tuned")):
                chat_beside_sweep(contender, replace(setup, resident=resident), options.seconds)
        if "throughput" in options.only:
            throughput(setup, options.seconds)
        if "batch" in options.only:
            setup = SwapSetup(Path(other), models=tuple(f"model-{number}" for number in range(1, 9)))
            write_models(setup)
            batch(setup, options.lines)


if __name__ == "__main__":
    main()
