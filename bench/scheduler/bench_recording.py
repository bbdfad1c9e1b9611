"""Measure the cost of recording decisions (off, ring buffer, file).

    python bench/scheduler/bench_recording.py [--json]

Uses 10 and 1,000 workers with 200 models, 8 resident on each. A report follows each decision, as in bench_decisions. Times are medians per
call on the event loop thread, with the writer thread running. Bytes are per decision and per report in the file. "begin" is how long the
scheduler blocks when a new file starts.
"""

import argparse
import gc
import json
import random
import statistics
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import structlog
from bench_decisions import CATALOGUE, MAX_UNCONFIRMED, MODELS, NAMES, Cluster, first_reports
from rich.console import Console
from rich.table import Table

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, DecisionOutcome
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler_driver.recorder import recording
from roost.scheduler_driver.shell import DeciderShell

SIZES = (10, 1_000)
POLICIES = ("weighted-score", "expected-wait")
DECISIONS = 2_000
BYTES = 10**11
BURST = 100  # decisions between pauses that let the writer thread run, as it would between RPCs
PAUSE_S = 0.06
LOG = structlog.wrap_logger(structlog.PrintLogger(sys.stderr))  # stdout is reserved for results


@dataclass(frozen=True, slots=True)
class Result:
    policy: str
    workers: int
    records: str
    decision_us: float
    report_us: float
    decision_bytes: float
    report_bytes: float
    begin_ms: float


@contextmanager
def recording_driver(policy: str, workers: int, records: str, folder: Path) -> Iterator[tuple[Cluster, DeciderShell, Clock, float]]:
    ring = DecisionRecords() if records == "ring" else None
    cluster, clock = Cluster(policy, first_reports(workers)), Clock()
    file = folder / "decisions.jsonl" if records == "file" else None
    with recording(file, BYTES, plane="central", changed=lambda *_: None, log=LOG) as start_journal:
        scheduler = Decider(ClusterView(catalogue=CATALOGUE), SchedulerConfig("bench", policy), rng=random.Random(1), records=ring)
        began, observers = 0.0, []
        for state in first_reports(workers).values():
            scheduler.handle_event(Reported(state, is_streamed=True), 0.0)
        scheduler.effects()
        if start_journal is not None:
            gc.collect()
            started = time.perf_counter()
            observers.append(start_journal(scheduler))
            began = time.perf_counter() - started
        yield cluster, DeciderShell(scheduler, clock=clock, observers=observers), clock, began


class Clock:
    """A manually set clock."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def measure(policy: str, workers: int, records: str) -> Result:
    with tempfile.TemporaryDirectory() as name, recording_driver(policy, workers, records, Path(name)) as (cluster, driver, clock, began):
        weights = [1 / rank for rank in range(1, MODELS + 1)]
        requests = [PlacementRequest(f"r{n}", model) for n, model in enumerate(cluster.rng.choices(NAMES, weights, k=DECISIONS))]
        unconfirmed: deque[tuple[str, str]] = deque()
        times: list[float] = []
        reports: list[float] = []
        gc.collect()
        gc.freeze()
        for number, request in enumerate(requests):
            clock.now = number * 1e-4
            if number % BURST == 0:
                time.sleep(PAUSE_S)
            started = time.perf_counter()
            decision = driver.schedule(request)
            times.append(time.perf_counter() - started)
            assert isinstance(decision, Decision)  # no request is queued here
            unconfirmed.append((decision.worker_id, decision.decision_id))
            if len(unconfirmed) > MAX_UNCONFIRMED:
                worker_id, decision_id = unconfirmed.popleft()
                report = cluster.next_report(worker_id, (DecisionOutcome(decision_id, CacheResult.HIT),))
                started = time.perf_counter()
                driver.handle_event(Reported(report, is_streamed=True))
                reports.append(time.perf_counter() - started)
        time.sleep(0.5)  # let the writer thread finish
        gc.unfreeze()
        file = Path(name) / "decisions.jsonl"
        return Result(
            policy,
            workers,
            records,
            1e6 * statistics.median(times),
            1e6 * statistics.median(reports),
            _line_bytes(file, "ask"),
            _line_bytes(file, "report"),
            1e3 * began,
        )


def _line_bytes(file: Path, kind: str) -> float:
    """Return the mean size of a recording's lines of one kind."""
    if not file.exists():
        return 0.0
    sizes = [len(line) for line in file.read_text().splitlines() if f'"op":"{kind}"' in line]
    return sum(sizes) / max(1, len(sizes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per line on stdout")
    parser.add_argument("--workers", type=int, nargs="+", default=SIZES, help="cluster sizes (default 10 1000)")
    arguments = parser.parse_args()
    results = [
        measure(policy, workers, records) for policy in POLICIES for workers in arguments.workers for records in ("off", "ring", "file")
    ]
    if arguments.json:
        sys.stdout.writelines(json.dumps(asdict(result)) + "\n" for result in results)
        return
    table = Table(
        "policy", "workers", "records", "decision µs", "report µs", "bytes/decision", "bytes/report", "begin ms", title="Cost of recording"
    )
    for each in results:
        numbers = (
            f"{each.decision_us:.2f}",
            f"{each.report_us:.2f}",
            f"{each.decision_bytes:.0f}",
            f"{each.report_bytes:.0f}",
            f"{each.begin_ms:.1f}",
        )
        table.add_row(each.policy, f"{each.workers:,}", each.records, *numbers)
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
