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

ItemT = TypeVar("ItemT", bound=Hashable)
ResultT = TypeVar("ResultT")


def simulate_all(plans: Sequence[RunPlan], jobs: int, on_done: Callable[[int, RunPlan], None]) -> dict[RunPlan, RunRecord]:
    """Simulate all plans in parallel and return their records by plan."""
    longest_first = sorted(plans, key=lambda plan: -plan.setup.workers)  # avoids one long run finishing alone
    return parallel_map(simulated.simulate_plan, longest_first, jobs, on_done)


def parallel_map(
    function: Callable[[ItemT], ResultT], items: Sequence[ItemT], jobs: int, on_done: Callable[[int, ItemT], None]
) -> dict[ItemT, ResultT]:
    """Apply `function` to each distinct item in `jobs` processes. `on_done` gets the completed count and the latest item."""
    distinct = list(dict.fromkeys(items))
    results: dict[ItemT, ResultT] = {}
    if jobs == 1:
        for item in distinct:
            results[item] = function(item)
            on_done(len(results), item)
        return results
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        try:
            with _ctrl_c_ignored():  # children inherit this, so only the parent handles Ctrl-C
                running = {pool.submit(function, item): item for item in distinct}
            for done in as_completed(running):
                results[running[done]] = done.result()
                on_done(len(results), running[done])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in multiprocessing.active_children():
                process.terminate()  # a run may have minutes left
            raise
    return results


@contextmanager
def _ctrl_c_ignored() -> Iterator[None]:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
