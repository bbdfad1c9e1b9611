"""What a large configuration costs: the time until a change is in effect, and the CPU of a short request.

`bench_managing.py [--models 1000] [--keys 10000]`. Linux only. Three clusters take turns in front of the stand-in model server of
bench_request_path.py: one without a database, one with 1 key, and one with all the models and keys.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import uvloop

from roost.client import RoostClient
from roost.coordinator.database.connection import Database
from roost.coordinator.database.schema import ENTRIES
from roost.infra.auth.api_keys import new_key

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/gateway", "tests/support"))
import bench_request_path as path
from unique_ports import free_port

SECRET, DETAILS = new_key()
LOAD = replace(path.WORKLOADS[0], key=SECRET)


async def seed(file: Path, models: int, keys: int) -> None:
    """Write the entries directly, which is faster than 11,000 calls."""
    rows: list[tuple[str, str, object, str]] = [("key", "caller", {"models": ["m"]}, DETAILS)]
    rows += [("key", f"key-{number}", {"tenant": f"team-{number % 50}", "models": ["m"]}, new_key()[1]) for number in range(keys - 1)]
    rows += [("model", f"model-{number}", {"source": f"hf:org/repo-{number}/m.gguf", "size": "4GB"}, "{}") for number in range(models)]
    values = [
        {
            "kind": kind,
            "name": name,
            "settings_json": json.dumps(settings),
            "details_json": details,
            "revision": 1,
            "updated_at": 0,
            "updated_by": "",
        }
        for kind, name, settings, details in rows
    ]
    with closing(Database(str(file))) as database:
        await database.run(lambda connection: connection.execute(ENTRIES.insert(), values), writes=True)


def start(stack: ExitStack, folder: Path, server: int, python: str = sys.executable) -> tuple[str, int, list[int]]:
    """Return the coordinator's address, the gateway's HTTP port and the process ids."""
    models, port, coordinator, database = folder / "models.toml", free_port(), free_port(), folder / "roost.db"
    models.write_text(f'[models.m]\nsource = "http://{path.HOST}:{server}/v1#m"\nlimits = {{ parallel = 1024 }}\n')
    own = ("--models", models, "--models-dir", folder / "models", "--state-dir", folder / "worker")
    commands = [
        ("gateway", "--cluster", f"{path.HOST}:{coordinator}", "--http-port", port, "--port", 0, "--state-dir", folder / "gateway"),
        ("coordinator", "--port", coordinator, *(("--database", database) if database.exists() else ())),
        ("worker", "--port", free_port(), "--coordinator-port", coordinator, *own),
    ]
    started = (path.process(folder / "log", python, "-m", f"roost.{name}", *flags, "--metrics-port", 0) for name, *flags in commands)
    return f"{path.HOST}:{coordinator}", port, [stack.enter_context(each) for each in started]


async def time_changes(address: str, rounds: int) -> None:
    """Time whole calls, each of which returns only once the workers or gateways have confirmed the change."""
    times: dict[str, list[float]] = {}
    async with RoostClient(address) as client:
        for number in range(rounds):
            name, model = f"new-{number}", {"engine": "simulated", "source": "published", "size": "1MB"}
            for kind, settings in (("model", model), ("key", {})):
                began_at = time.monotonic()
                written = await client.admin.put(kind, name, settings)
                added_at = time.monotonic()
                warnings = [*written.warnings, *await client.admin.delete(kind, name)]
                assert (written.entry.workers or kind == "key") and not any("do not have" in each for each in warnings)  # noqa: PT018
                times.setdefault(f"add a {kind}", []).append(added_at - began_at)
                times.setdefault(f"remove a {kind}", []).append(time.monotonic() - added_at)
    for what, each in times.items():
        print(f"{what}, until in effect: median {statistics.median(each):.2f} s, longest {max(each):.2f} s")


async def compare(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        stack.enter_context(path.process(Path(root, "log"), sys.executable, path.__file__, "--serve", server := free_port()))
        clusters = {}
        for name, sizes in (("no database", None), ("1 key", (0, 1)), ("large", (options.models, options.keys))):
            (folder := Path(root, name)).mkdir()
            if sizes:
                await seed(folder / "roost.db", *sizes)
            clusters[name] = (*start(stack, folder, server), LOAD if sizes else path.WORKLOADS[0])
        for name, (_, port, _, load) in clusters.items():
            await path.wait_ready(name, port, load)
        runs = [
            {name: (await path.measure(port, pids, load, options.seconds))[0] for name, (_, port, pids, load) in clusters.items()}
            for _ in range(options.rounds)
        ]
        print("CPU per short request:", ", ".join(f"{name} {statistics.median(run[name] for run in runs):.0f} µs" for name in clusters))
        for name, other in (("1 key", "no database"), ("large", "1 key")):
            print(f"{name} / {other}: {statistics.median(run[name] / run[other] for run in runs):.3f}")
        await time_changes(clusters["large"][0], options.rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", type=int, default=1000)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    uvloop.run(compare(parser.parse_args()))
