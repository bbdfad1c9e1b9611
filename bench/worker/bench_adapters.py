"""Measure what a switch between LoRA adapters costs, as a ratio to a load of their base model.

    python bench/worker/bench_adapters.py [--adapters 20] [--rounds 5] [--threads 1] [--json]

One gateway, coordinator and worker serve SmolLM2 135M on the built-in llama-server engine. The adapters have rank 8 and random weights.
Every request is a 1-token completion through the gateway. Its prompt is short and new, so no request gains from the prompt cache.

- switch: a request for another adapter than the last request's, minus a request for the same adapter.
- base load: a request for an unloaded copy of the base model that has no adapters, minus a request for the loaded copy. The file is in the
  page cache, so this is the cheapest load there is.
- base load with adapters: the same for the base model itself, which starts with all its adapters.

Figures are differences of medians. The kinds of request take turns, so that other load on the machine affects them equally.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import httpx

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.placement.registry import DEFAULT_POLICY
from roost.v1 import worker_pb2
from roost.worker.model_files.store.model_store import ModelStore

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("tests/support", "tests/support/models"))

from gateway_process import gateway
from local_cluster import LocalCluster
from tiny_adapters import write_adapters
from unique_ports import free_port

WORKER = "worker-1"
TIMEOUT_S = 120.0
SPREAD = 0.01  # of the adapters' weights; much larger ones make the model emit invalid text
SETTLE_S = 0.5  # lets the scheduler learn of an unload, and the worker's background work end


def write_catalogue(folder: Path, adapters: Sequence[str]) -> Path:
    """Write the adapters, and a catalogue with them, their model `base`, and the same model without adapters as `plain`."""
    catalogue = builtin_catalogue()
    model = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser()).prepare(catalogue.get("smollm2-135m"), lambda _: None)
    write_adapters(model, [folder / f"{name}.gguf" for name in adapters], spread=SPREAD)
    keys = f'source = "path:{model}"\nengine = "llama-server"\nlimits.context_tokens = 512\noptions.max_adapters = {len(adapters)}\n'
    entries = [f"[models.{name}]\n{keys}" for name in ("base", "plain")]
    entries += [f'[models.{name}]\nbase = "base"\nsource = "path:{folder / name}.gguf"\n' for name in adapters]
    (folder / "models.toml").write_text("".join(entries))
    return folder / "models.toml"


def measure(cluster: LocalCluster, http: httpx.Client, adapters: Sequence[str], rounds: int) -> dict[str, float]:
    """Return the median latency in seconds of each kind of request."""
    latencies: defaultdict[str, list[float]] = defaultdict(list)
    letters = itertools.cycle("ABCDEFGHIJKLMNOPQRSTUVWXYZ")

    def request(model: str) -> float:
        started = time.perf_counter()
        http.post("/v1/completions", json={"model": model, "prompt": next(letters), "max_tokens": 1, "temperature": 0}).raise_for_status()
        return time.perf_counter() - started

    for model in ("plain", "base"):  # the first load also hashes the files
        request(model)
    for _ in range(rounds):
        for model in ("plain", "base"):
            with cluster.worker(WORKER) as worker:
                worker.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model=model, when_free=True), timeout=TIMEOUT_S)
            time.sleep(SETTLE_S)
            latencies[f"cold {model}"].append(request(model))
            time.sleep(SETTLE_S)
            latencies[f"warm {model}"].append(request(model))
        for name in adapters:
            latencies["other adapter"].append(request(name))
            latencies["same adapter"].append(request(name))
    return {kind: statistics.median(each) for kind, each in latencies.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--adapters", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.adapters < 2 or args.rounds < 1:
        parser.error("--adapters must be at least 2, and --rounds at least 1")
    adapters, port = [f"adapter-{number}" for number in range(args.adapters)], free_port()
    with tempfile.TemporaryDirectory() as folder:
        flags = ("--models-dir", folder, "--threads", str(args.threads), "--memory", "4GB")
        cluster = LocalCluster(Path(folder), write_catalogue(Path(folder), adapters), policy=DEFAULT_POLICY, worker_args=flags)
        try:
            cluster.start_coordinator()
            cluster.start_worker(WORKER)
            cluster.await_live(1)
            url = f"http://127.0.0.1:{port}"
            with gateway(cluster, port, free_port()), httpx.Client(base_url=url, timeout=TIMEOUT_S, trust_env=False) as http:
                medians = measure(cluster, http, adapters, args.rounds)
        finally:
            cluster.stop()
    load_s = medians["cold plain"] - medians["warm plain"]
    rows = {
        "base load": load_s,
        f"base load with {args.adapters} adapters": medians["cold base"] - medians["warm base"],
        "adapter switch": medians["other adapter"] - medians["same adapter"],
        "whole request, other adapter": medians["other adapter"],
        "whole request, same adapter": medians["same adapter"],
    }
    for name, seconds in rows.items():
        line = {"measure": name, "ms": round(seconds * 1000, 2), "ratio_to_base_load": round(seconds / load_s, 4)}
        print(json.dumps(line) if args.json else f"{name:32}{seconds * 1000:9.1f} ms{seconds / load_s:9.1%} of a base load")


if __name__ == "__main__":
    main()
