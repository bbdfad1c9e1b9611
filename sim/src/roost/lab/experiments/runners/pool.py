"""Run simulations in parallel processes."""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from typing import TypeVar

from roost.lab.experiments.plan import RunPlan
from roost.lab.experiments.runners import simulated
from roost.sim.records import RunRecord

Asked = TypeVar("Asked", bound=Hashable)
Found = TypeVar("Found")


def carried_out(plans: Sequence[RunPlan], jobs: int, on_done: Callable[[int, RunPlan], None]) -> dict[RunPlan, RunRecord]:
    """Simulate all plans in parallel and return their records by plan."""
    longest_first = sorted(plans, key=lambda plan: -plan.setup.workers)  # avoids one long run finishing alone
    return side_by_side(simulated.carry, longest_first, jobs, on_done)


def side_by_side(
    carry: Callable[[Asked], Found], asked: Sequence[Asked], jobs: int, on_done: Callable[[int, Asked], None]
) -> dict[Asked, Found]:
    """Apply `function` to each distinct item in `jobs` processes. `on_done` gets the completed count and the latest item."""
    wanted = list(dict.fromkeys(asked))
    found: dict[Asked, Found] = {}
    if jobs == 1:
        for one in wanted:
            found[one] = carry(one)
            on_done(len(found), one)
        return found
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        try:
            with _ctrl_c_ignored():  # children inherit this, so only the parent handles Ctrl-C
                running = {pool.submit(carry, one): one for one in wanted}
            for done in as_completed(running):
                found[running[done]] = done.result()
                on_done(len(found), running[done])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in multiprocessing.active_children():
                process.terminate()  # a run may have minutes left
            raise
    return found


@contextmanager
def _ctrl_c_ignored() -> Iterator[None]:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
