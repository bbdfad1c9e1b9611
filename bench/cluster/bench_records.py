"""What records cost: the CPU of a short request, and the time to read a large database.

`bench_records.py cpu --peer PYTHON` compares this Roost with one that keeps no records, both with a database and an API key.
`bench_records.py read [--records 10000000] [--database URL]` fills an empty database with 30 days of requests and times its queries.
"""

import argparse
import itertools
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import uvloop
from bench_managing import LOAD, seed, start
from sqlalchemy import Connection, func, literal, select, text

from roost.coordinator.database import record_reads, record_writes
from roost.coordinator.database.connection import Database
from roost.coordinator.database.schema import COUNTS, REQUESTS, USAGE
from roost.infra.records.queries import periods_of
from roost.infra.times import DAY_S
from roost.v1 import records_pb2 as wire

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/gateway", "tests/support"))
import bench_request_path as path
from unique_ports import free_port

DAYS, KEYS, MODELS, MODELS_PER_KEY = 30, 300, 100, 10


async def compare_cpu(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        stack.enter_context(path.process(Path(root, "log"), sys.executable, path.__file__, "--serve", server := free_port()))
        clusters = []
        for name, python in (("own", sys.executable), ("peer", options.peer)):
            (folder := Path(root, name)).mkdir()
            await seed(folder / "roost.db", 0, 1)
            clusters.append(start(stack, folder, server, python))
            await path.wait_ready(name, clusters[-1][1], LOAD)
        runs = [[(await path.measure(port, pids, LOAD, 3.0))[0] for _, port, pids in clusters] for _ in range(options.rounds)]
        ratios = sorted(own / peer for own, peer in runs)
        print(f"CPU per short request: {statistics.median(own for own, _ in runs):.0f} µs")
        print(f"with / without records: {statistics.median(ratios):.3f} ({ratios[0]:.2f}-{ratios[-1]:.2f})")


def first_day(count: int, start_s: float) -> wire.RecordBatch:
    """Draw a day of requests. Keys and models have Zipf's popularity, 1 in 500 requests fails and 1 in 100 waits."""
    rng, batch = random.Random(1), wire.RecordBatch(source="bench", sequence=1)
    keys, ranks = (
        rng.choices(range(n), cum_weights=list(itertools.accumulate(1 / (1 + at) for at in range(n))), k=count)
        for n in (KEYS, MODELS_PER_KEY)
    )
    for number, (key, rank) in enumerate(zip(keys, ranks, strict=True)):
        model, outcome = f"model-{(key * 7 + rank * 11) % MODELS}", "no_capacity" if rng.random() < 0.002 else "ok"
        record = batch.requests.add(at=start_s + number * DAY_S / count, key=f"key-{key}", tenant=f"team-{key % 20}", outcome=outcome)
        record.model = record.asked_model = model
        record.request_id, record.route, record.worker = f"{rng.getrandbits(128):032x}", "/v1/chat/completions", f"worker-{rank}"
        record.prompt_tokens, record.output_tokens, record.decode_s = rng.randrange(30_000), rng.randrange(500), rng.random() * 10
        record.load_s = 60.0 * (rng.random() < 0.01)
    return batch


def copy_day(connection: Connection, start_s: float, days: int) -> None:
    """Repeat the first day's records and totals, which is faster than storing each."""
    later = [column + days * DAY_S if column.name == "at" else column for column in REQUESTS.columns]
    connection.execute(REQUESTS.insert().from_select(list(REQUESTS.columns), select(*later).where(REQUESTS.c.at < start_s + DAY_S)))
    totals = [literal(periods_of(start_s + days * DAY_S)[0]), *(USAGE.c[name] for name in ("key", "tenant", "model", *COUNTS, "busy_s"))]
    connection.execute(USAGE.insert().from_select(list(USAGE.columns), select(*totals).where(USAGE.c.day == periods_of(start_s)[0])))


def queries(start_s: float) -> dict[str, Callable[[Connection], object]]:
    def usage(*by: str) -> Callable[[Connection], object]:
        return partial(record_reads.usage, request=wire.GetUsageRequest(filter=wire.RecordFilter(since=start_s), by=by))

    def page(outcome: str = "", min_wait_s: float = 0, until: float = 0, key: str = "", model: str = "") -> Callable[[Connection], object]:
        chosen = wire.RecordFilter(until=until, key=key, model=model)
        return partial(
            record_reads.requests, request=wire.ListRequestsRequest(filter=chosen, outcome=outcome, min_wait_s=min_wait_s, limit=100)
        )

    return {
        "usage by key": usage("key"),
        "usage by day and model": usage("day", "model"),
        "usage by day, key, tenant and model": usage("day", "key", "tenant", "model"),
        "newest requests": page(),
        "requests of 4 weeks ago": page(until=start_s + 2 * DAY_S),
        "requests of the rarest key": page(key=f"key-{KEYS - 1}"),
        "requests for a model": page(model="model-99"),
        "failed requests": page("failed"),
        "failed requests of the busiest key": page("failed", key="key-0"),
        "requests that waited 10 s": page(min_wait_s=10),
        "no match: an outcome of the busiest key": page("cancelled", key="key-0"),
        "no match: a long wait of the busiest key": page(min_wait_s=100, key="key-0"),
        "no match: a model of the busiest key": page(key="key-0", model="model-1"),
    }


async def time_reads(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as root, closing(Database(options.database or f"{root}/roost.db")) as database:
        now = time.time()
        start_s = (now // DAY_S - DAYS + 1) * DAY_S
        batch = first_day(-(-options.records // DAYS), start_s)
        await database.run(partial(record_writes.store, batches=[batch], now=now, model_of=lambda model, _: model), writes=True)
        for days in range(1, DAYS):
            await database.run(partial(copy_day, start_s=start_s, days=days), writes=True)
        if database.path is None:  # as its autovacuum soon would
            await database.run(lambda connection: connection.execute(text("ANALYZE")), writes=True)
        count = await database.run(lambda connection: connection.scalar(select(func.count()).select_from(REQUESTS)))
        size = "" if database.path is None else f", {database.path.stat().st_size / 1e9:.1f} GB"
        print(f"{database.kind}: {count:,} records{size}, filled in {time.time() - now:.0f} s", flush=True)
        for name, query in queries(start_s).items():
            times = []
            for _ in range(3):
                began_at = time.monotonic()
                await database.run(query)
                times.append(time.monotonic() - began_at)
            print(f"{name}: median {statistics.median(times):.3f} s, longest {max(times):.3f} s", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("cpu", "read"))
    parser.add_argument("--peer", default=sys.executable, help="the Python of the Roost to compare with")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--records", type=int, default=10_000_000)
    parser.add_argument("--database", default="", help="an empty PostgreSQL database; default: a temporary SQLite file")
    arguments = parser.parse_args()
    uvloop.run((compare_cpu if arguments.what == "cpu" else time_reads)(arguments))
