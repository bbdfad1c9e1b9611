"""Time swaps of two vLLM models on a worker with memory for one, with and without a spare, and count the tokens that LMCache keeps.

    python bench/worker/bench_vllm_swaps.py [--rounds 1] [--parts plain,spare,lmcache] [--size 4GB] [--memory-mb 5000]

Needs `vllm` on PATH, with lmcache in its environment for the last part. A swap is timed from the request to the end of a 1-token response.
Each part has its own worker, and its first start of each model is not counted.

- plain: the worker has --no-vllm-spare.
- spare: the default. Each swap waits for a ready spare. Then as many swaps run back to back.
- lmcache: a 1,500-token conversation returns after a swap.

The exit status is 1 if a required figure is missed, or if a text differs from the plain part's.
"""

import argparse
import json
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from example_cluster import ExampleCluster, example_cluster, ok
from installed_servers import SEARCH_PATH

MODELS = {"a": "HuggingFaceTB/SmolLM2-135M-Instruct", "b": "distilbert/distilgpt2"}
REQUIRED_READY, REQUIRED_BACK_TO_BACK, REQUIRED_REUSE = 0.4, 1.1, 0.9
LMCACHE_MB = 1000
FIRST_TURN = [
    {"role": "system", "content": " ".join(f"Item {7 * number + 100} is on shelf {number % 89 + 10}." for number in range(122))},
    {"role": "user", "content": "List the first three items with their shelves."},
]


@contextmanager
def worker(flags: argparse.Namespace, *more: str) -> Iterator[ExampleCluster]:
    program = shutil.which("vllm", path=SEARCH_PATH) or sys.exit("vllm is not on PATH")
    entry = f'preset = "vllm"\nsize = "{flags.size}"\nargs = {json.dumps(flags.vllm_args.split())}\noptions.program = "{program}"\n'
    catalogue = "".join(f'[models.{name}]\nsource = "hf:{repository}"\n{entry}' for name, repository in MODELS.items())
    with tempfile.TemporaryDirectory() as folder, example_cluster(Path(folder), catalogue, *more) as roost:
        yield roost


def complete(roost: ExampleCluster, model: str, tokens: int) -> str:
    body = {"model": model, "prompt": "Once upon a time", "max_tokens": tokens, "temperature": 0}
    return str(ok(roost.http.post("/v1/completions", json=body))["choices"][0]["text"])


def swaps(roost: ExampleCluster, rounds: int, texts: set[str] | None = None, *, waits: bool = False) -> float:
    """Return the mean seconds of a swap. Add each model's text to `texts`, if that is given."""
    seconds = []
    for model in [*MODELS] * rounds:
        if waits:
            roost.await_spare()
        began = time.perf_counter()
        complete(roost, model, 1)
        seconds.append(time.perf_counter() - began)
        if roost.loaded() != {model}:
            sys.exit("both models fit, so nothing was swapped; raise --size")
        if texts is not None:
            texts.add(f"{model}: {complete(roost, model, 24)}")
    print(f"  {' '.join(f'{each:.1f}' for each in seconds)} s", flush=True)
    return statistics.mean(seconds)


def chat(roost: ExampleCluster, messages: list[dict[str, str]]) -> Any:
    return ok(roost.http.post("/v1/chat/completions", json={"model": "a", "messages": messages, "max_tokens": 40, "temperature": 0}))


def returning_turn(roost: ExampleCluster, texts: set[str]) -> float:
    """Return the share of a conversation's tokens that are still cached after a swap."""
    first = chat(roost, FIRST_TURN)
    complete(roost, "b", 1)
    complete(roost, "a", 1)
    began, answer = time.perf_counter(), {"role": "assistant", "content": first["choices"][0]["message"]["content"]}
    second = chat(roost, [*FIRST_TURN, answer, {"role": "user", "content": "And the next three?"}])
    cached, old = (second["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0, first["usage"]["total_tokens"]
    print(f"  a returning turn: {cached} of {old} old tokens cached, {time.perf_counter() - began:.1f} s", flush=True)
    texts.add(f"turn: {second['choices'][0]['message']['content']}")
    return float(cached / old)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--parts", default="plain,spare,lmcache")
    parser.add_argument("--size", default="4GB")
    parser.add_argument("--memory-mb", type=int, default=5000)
    parser.add_argument("--vllm-args", default="--dtype float32 --enforce-eager", help="the default suits a CPU")
    flags = parser.parse_args()
    parts, memory = flags.parts.split(","), ("--memory", f"{flags.memory_mb}MB")
    plain_s, plain_texts, texts, misses = 0.0, set[str](), set[str](), 0
    if "plain" in parts:
        with worker(flags, *memory, "--no-vllm-spare") as roost:
            print("plain: first starts, then swaps")
            swaps(roost, 1)
            plain_s = swaps(roost, flags.rounds, plain_texts)
            returning_turn(roost, plain_texts)
    if "spare" in parts:
        with worker(flags, *memory) as roost:
            print("spare: first starts, then swaps with a spare ready, then back to back")
            swaps(roost, 1)
            ready_s, back_to_back_s = swaps(roost, flags.rounds, texts, waits=True), swaps(roost, flags.rounds)
        if plain_s:
            print(f"with a spare ready: {ready_s / plain_s:.2f} x a plain swap (required: {REQUIRED_READY})")
            print(f"back to back: {back_to_back_s / plain_s:.2f} x (required: {REQUIRED_BACK_TO_BACK})")
            misses += ready_s > REQUIRED_READY * plain_s or back_to_back_s > REQUIRED_BACK_TO_BACK * plain_s
    if "lmcache" in parts:
        with worker(flags, "--memory", f"{flags.memory_mb + LMCACHE_MB}MB", "--lmcache-memory", f"{LMCACHE_MB}MB") as roost:
            print("lmcache: a returning turn")
            share = returning_turn(roost, texts)
        print(f"old tokens reused: {share:.1%} (required: {REQUIRED_REUSE:.0%})")
        misses += share < REQUIRED_REUSE
    if plain_texts:
        print(f"texts that differ from a plain vLLM's: {sorted(texts - plain_texts) or 'none'}")
        misses += len(texts - plain_texts)
    sys.exit(misses > 0)


if __name__ == "__main__":
    main()
