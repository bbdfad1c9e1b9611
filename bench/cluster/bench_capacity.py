"""How well `roost capacity` predicts: record an overcommitted cluster, predict 2 changes, then make them.

`bench_capacity.py [--runs 3] [--seconds 100]`. Each cluster has real processes with the simulated engine, and gets the same requests.
"""

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import httpx
import uvloop

from roost.client import RoostClient
from roost.v1.records_pb2 import RecordFilter

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/gateway", "tests/support"))
import bench_request_path as path
from unique_ports import free_port

MODELS, RATE = 8, 3.0
CLUSTERS = {"simulated, unchanged": (2, 2), "workers=3": (3, 2), "memory=2x": (2, 4)}  # workers, and the models that fit on each


async def run_cluster(folder: Path, workers: int, fitting: int, seed: int, seconds: float) -> tuple[float, dict[str, float]]:
    """Return the real mean wait, and the predicted one by change."""
    models, port, coordinator = folder / "models.toml", free_port(), free_port()
    entry = 'engine = "simulated"\nsource = "published"\nsize = "4GB"\nlimits = { parallel = 4 }\n'
    models.write_text("".join(f"[models.m{number}]\n{entry}" for number in range(MODELS)))
    own = ("--models", models, "--models-dir", folder / "models", "--memory", f"{4 * fitting + 1}GB", "--coordinator-port", coordinator)
    commands = [
        ("coordinator", "--port", coordinator, "--database", folder / "roost.db"),
        (
            "gateway",
            "--cluster",
            address := f"{path.HOST}:{coordinator}",
            "--http-port",
            port,
            "--port",
            0,
            "--state-dir",
            folder / "gateway",
        ),
        *(("worker", "--node-id", f"w{at}", "--port", free_port(), "--state-dir", folder / f"w{at}", *own) for at in range(workers)),
    ]
    with ExitStack() as stack:
        for name, *flags in commands:
            stack.enter_context(path.process(folder / "log", sys.executable, "-m", f"roost.{name}", *flags, "--metrics-port", 0))
        await asyncio.sleep(20)  # until all clusters have started
        await send_requests(port, seed, seconds)
        await asyncio.sleep(2)
        async with RoostClient(address) as client:
            waits = [each.queued_s + each.load_s async for each in client.records.requests(RecordFilter(), outcome="ok")]
        if (workers, fitting) != CLUSTERS["simulated, unchanged"]:
            return statistics.fmean(waits), {}
        command = ("-m", "roost.cli", "capacity", "--coordinator", address, "--try=workers=3", "--try=memory=2x", "--json")
        output, _ = await (await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)).communicate()
        return statistics.fmean(waits), {row["cluster"]: row["mean_wait_s"] for row in json.loads(output)["results"]}


async def send_requests(port: int, seed: int, seconds: float) -> None:
    rng, at = random.Random(seed), time.monotonic()
    until, limits = at + seconds, httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(timeout=600, limits=limits, trust_env=False) as http, asyncio.TaskGroup() as tasks:
        while (at := at + rng.expovariate(RATE)) < until:
            [model] = rng.choices(range(MODELS), [1 / (1 + rank) for rank in range(MODELS)])
            await asyncio.sleep(at - time.monotonic())
            body = {"model": f"m{model}", "prompt": f"{rng.random()}", "max_tokens": rng.randrange(10, 60)}
            tasks.create_task(http.post(f"http://{path.HOST}:{port}/v1/completions", json=body))


async def compare(options: argparse.Namespace) -> None:
    errors: dict[str, list[float]] = {name: [] for name in CLUSTERS}
    for seed in range(1, options.runs + 1):
        with ExitStack() as stack:
            folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in CLUSTERS]
            runs = (run_cluster(folder, *size, seed, options.seconds) for folder, size in zip(folders, CLUSTERS.values(), strict=True))
            results = await asyncio.gather(*runs)
        for name, (real_s, _) in zip(CLUSTERS, results, strict=True):
            errors[name].append(abs(results[0][1][name] / real_s - 1))
            print(f"run {seed}, {name}: predicted {results[0][1][name]:.3f} s, real {real_s:.3f} s", flush=True)
    for name, each in errors.items():
        print(f"{name}: median error of the mean wait {statistics.median(each):.0%}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=100.0, help="of requests in each run")
    uvloop.run(compare(parser.parse_args()))
