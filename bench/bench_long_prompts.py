"""How long a text stands still while the same model reads a long prompt, by how many tokens of the prompt are read at once.

    python bench/bench_long_prompts.py [--engine llama-server] [--batches 64,128,256,512] [--words 3000]

A text is written all the while; the long prompt comes when it runs. The table has the longest pause between two tokens of that text, and
how long the prompt took until its first word. Each model is loaded and measured alone, one after the other, with one thread.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import time
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.worker.engines.interface import GeneratedToken, LoadedModel, Sampling
from roost.worker.engines.registry import build_engines
from roost.worker.store.model_store import ModelStore

MODEL = Path("~/.cache/roost/models/gemma3-270m-q4-k-m.gguf").expanduser()
CONTEXT_TOKENS = 8192
WRITTEN_BEFORE = 20  # tokens of the text, before the long prompt comes


async def write(model: LoadedModel, prompt: str, tokens: int, heard: Callable[[], None]) -> None:
    """Calls `heard` as each token comes."""
    async with aclosing(model.generate(prompt, Sampling(max_tokens=tokens))) as events:
        async for event in events:
            if isinstance(event, GeneratedToken):
                heard()


async def measure(engine: str, batch: int, words: int) -> tuple[float, float, float]:
    """The longest pause, the median one, and the time to the first word, in seconds."""
    store = ModelStore(Catalogue(), MODEL.parent)
    engines = build_engines(store)
    options = {"batch_tokens": batch} if batch else {}
    size = MODEL.stat().st_size
    spec = ModelSpec("gemma", engine, f"path:{MODEL}", size, context_tokens=CONTEXT_TOKENS, max_parallel=2, options=options)
    try:
        model = await engines[engine].load(spec)
        came: list[float] = []
        is_written = asyncio.Event()

        def heard() -> None:
            came.append(time.perf_counter())
            if len(came) == WRITTEN_BEFORE:
                is_written.set()

        writing = asyncio.create_task(write(model, "Once upon a time", CONTEXT_TOKENS - 100, heard))
        await is_written.wait()
        began_at = time.perf_counter()
        await write(model, " ".join(f"{number} sheep," for number in range(words // 3)), 1, lambda: None)
        took_s = time.perf_counter() - began_at
        writing.cancel()
        await asyncio.wait([writing])
        pauses = sorted(after - before for before, after in itertools.pairwise(came) if after > began_at)
        return pauses[-1], pauses[len(pauses) // 2], took_s
    finally:
        for each in engines.values():
            await each.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--engine", default="llama-server", choices=["llama-server", "llamacpp"])
    parser.add_argument("--batches", default="64,128,256,512", help="0 for the engine's own")
    parser.add_argument("--words", type=int, default=3000)
    chosen = parser.parse_args()
    print("batch  longest pause  median  first word of the long prompt after")
    for batch in map(int, chosen.batches.split(",")):
        longest, median, first = asyncio.run(measure(chosen.engine, batch, chosen.words))
        print(f"{batch:5} {longest:12.2f} s {median:5.2f} s {first:8.1f} s", flush=True)


if __name__ == "__main__":
    main()
