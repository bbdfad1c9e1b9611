"""Measure how fast a wake reads its file, and how much time Roost adds to a swap. Exit with 1 if a part misses its requirement.

    python bench/worker/bench_sleep.py [--parts read,swap] [--gb 2] [--rounds 3] [--swaps 20] [--folder .] [--python VLLM_PYTHON]
    python bench/worker/bench_sleep.py --parts fleet [--fleet-swaps 200] [--start-s 30] [--seed 0]

read: a whole wake of the plug-in over vLLM's own allocator, against the fastest of several plain reads of the same file in `--folder`.
From the disk, those include O_DIRECT. Without a GPU, CUDA is a stand-in whose mapping, copies and checksums take no time, and PyTorch and
vLLM are those that .ci/run installs. A virtual machine's disk may be its host's cache.

swap: `roost serve` with 2 stand-in servers on a stand-in GPU that holds one. A swap's request takes this much longer than one to a model
that is awake. That includes the stand-in's own sleep and wake, and a first sleep and wake of each server is left out.

fleet: `roost serve` with 12 models and default settings, on 2 stand-in GPUs that hold 4. Each is a stand-in server that runs the plug-in
over vLLM's own allocator. After a request for each, all at once, drawn requests follow one by one. Each model must start once, and every
response must be the hash of its prompt and weights. This takes about 5 minutes and 4 GB of RAM.
"""

import argparse
import hashlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx

sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("tests/support", "services/worker/tests/support")]
from foreground import Foreground
from local_cluster import clean_environment
from stand_in_gpus import MB, StandInGpus
from vllm_classes import NEWEST_SITE, PYTHON, SUPPORT, WeightsServer

REQUIRED_READ_RATIO, REQUIRED_ADDED_S = 0.7, 0.2
FLEET_MODELS, PROMPTS = 12, ("hello", "goodbye")


def compare_reads(flags: argparse.Namespace) -> bool:
    """Print a row for each tier, and return whether all meet the requirement."""
    with tempfile.TemporaryDirectory(dir=flags.folder.resolve()) as folder:
        arguments = [NEWEST_SITE, folder, str(flags.gb), str(flags.rounds)]
        command = [flags.python, Path(__file__).with_name("wake_speed.py"), *arguments]
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    rows = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    print(f"{rows[0]['bytes'] / 1e9:.1f} GB, {'on a GPU' if rows[0]['has_gpu'] else 'on a stand-in for CUDA'}")
    for row in rows:
        wake = f"sleep {row['sleep_s']:.3f} s, wake {row['wake_s']:.3f} s ({row['bytes'] / row['wake_s'] / 1e9:.1f} GB/s)"
        plain = f"plain read {row['plain_s']:.3f} s ({row['how']})"
        print(f"  {row['tier']:10}  {wake}, {plain}: {row['plain_s'] / row['wake_s']:.2f} times its speed")
    return all(row["plain_s"] / row["wake_s"] >= REQUIRED_READ_RATIO for row in rows)


@contextmanager
def serve(folder: Path, gpus: StandInGpus, entries: str) -> Iterator[httpx.Client]:
    """Run `roost serve` with these entries, and yield a client of its API."""
    (folder / "models.toml").write_text(entries)
    words = ["serve", "models.toml", "--port=0", "--console-port=0", "--coordinator-port=0", f"--state-dir={folder}"]
    environment = {**clean_environment(), **gpus.environment, "ROOST_MODELS_DIR": str(folder / "files")}
    with Foreground([sys.executable, "-m", "roost.cli", *words], folder / "output", environment) as server:
        url = server.printed(r"(http://\S+)/v1")[1]
        with httpx.Client(base_url=url, timeout=900, trust_env=False) as client:
            yield client


def complete(client: httpx.Client, model: str, prompt: str) -> str:
    response = client.post("/v1/completions", json={"model": model, "prompt": prompt, "stream": False})
    if response.is_error:
        sys.exit(f"a request for {model} failed: {response.text}")
    return str(response.json()["choices"][0]["text"])


def time_swaps(folder: Path, swaps: int) -> bool:
    """Print the time that a swap adds to a request, and return whether it meets the requirement."""
    gpus = StandInGpus(folder / "gpus", [100 * MB], llama_cpp=False)  # type: ignore[no-untyped-call]
    program = folder / "program"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{SUPPORT}/stand_in_server.py" 0 "$@"\n')
    program.chmod(0o755)
    entry = f'preset = "vllm"\nsource = "hf:some/model"\nsize = "55MB"\noptions.program = "{program}"\noptions.env.HF_HUB_OFFLINE = "1"\n'
    pids = set()
    with serve(folder, gpus, f"[models.a]\n{entry}[models.b]\n{entry}") as client:

        def ask(model: str) -> float:
            began_at = time.perf_counter()
            pids.add(json.loads(complete(client, model, "hello"))["pid"])
            return time.perf_counter() - began_at

        added = [ask(model) - ask(model) for model in "ab" * (2 + swaps // 2)][4:]
    if len(pids) != 2 or min(gpus.holders(0).values(), default=0):  # type: ignore[no-untyped-call]
        sys.exit("a server was started again, or has outlived Roost")
    print(f"Roost adds {statistics.median(added):.3f} s to a swap (median of {len(added)}; at most {max(added):.3f} s)")
    return statistics.median(added) <= REQUIRED_ADDED_S


def right_responses(model: str) -> dict[str, str]:
    """Return the response of weights_stand_in.py to each prompt, calculated without it."""
    randomness = random.Random(model)
    weights = b"".join(randomness.randbytes(mebibytes * 2**20) for mebibytes in (2, 36, 2, 2))
    return {prompt: hashlib.sha256(prompt.encode() + weights).hexdigest() for prompt in PROMPTS}


def swap_fleet(folder: Path, flags: argparse.Namespace) -> bool:
    """Print the starts, wrong responses and swap times, and return whether each model started once and every response was right."""
    gpus = StandInGpus(folder / "gpus", [170 * MB] * 2, llama_cpp=False)  # type: ignore[no-untyped-call]
    servers = {f"m{number}": WeightsServer(folder, f"m{number}") for number in range(FLEET_MODELS)}  # type: ignore[no-untyped-call]
    for server in servers.values():
        (server.folder / "start_s").write_text(str(flags.start_s))
    expected = {model: right_responses(model) for model in servers}
    randomness = random.Random(flags.seed)
    swap_times: list[float] = []

    def is_awake(model: str) -> bool:
        pid = servers[model].starts[-1]
        return any(gpus.holders(card).get(pid, 0) > 40 * MB for card in range(2))  # type: ignore[no-untyped-call]

    entries = "".join(server.entry() for server in servers.values())  # type: ignore[no-untyped-call]
    with serve(folder, gpus, entries) as client:

        def is_right(model: str, prompt: str = PROMPTS[0]) -> bool:
            return complete(client, model, prompt) == expected[model][prompt]

        began_at = time.perf_counter()
        with ThreadPoolExecutor(FLEET_MODELS) as pool:
            verdicts = list(pool.map(is_right, servers))
        print(f"{FLEET_MODELS} models have responded after {time.perf_counter() - began_at:.0f} s", flush=True)
        while len(swap_times) < flags.fleet_swaps:
            model = randomness.choice(list(servers))
            is_swap = not is_awake(model)
            began_at = time.perf_counter()
            verdicts.append(is_right(model, randomness.choice(PROMPTS)))
            if is_swap:
                swap_times.append(time.perf_counter() - began_at)
    starts = [len(server.starts) for server in servers.values()]
    failures = gpus.failures()  # type: ignore[no-untyped-call]
    print(f"{len(verdicts)} requests, {verdicts.count(False)} wrong responses, {len(failures)} failed GPU allocations; starts: {starts}")
    print(f"{len(swap_times)} swaps: a request took {statistics.median(swap_times):.2f} s (median; at most {max(swap_times):.2f} s)")
    return all(verdicts) and set(starts) == {1} and not failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default="read,swap")
    parser.add_argument("--gb", type=float, default=2.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--swaps", type=int, default=20)
    parser.add_argument("--fleet-swaps", type=int, default=200)
    parser.add_argument("--start-s", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path, default=Path())
    parser.add_argument("--python", default=PYTHON)
    flags, results = parser.parse_args(), []
    if "read" in flags.parts:
        results.append(compare_reads(flags))
    if "swap" in flags.parts:
        with tempfile.TemporaryDirectory() as folder:
            results.append(time_swaps(Path(folder), flags.swaps))
    if "fleet" in flags.parts:
        with tempfile.TemporaryDirectory() as folder:
            results.append(swap_fleet(Path(folder), flags))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
