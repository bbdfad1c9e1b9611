"""Simulated runs side by side, each in a process of its own."""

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
    """Every plan's record; see `side_by_side`."""
    longest_first = sorted(plans, key=lambda plan: -plan.setup.workers)  # so that no core waits for one long run at the end
    return side_by_side(simulated.carry, longest_first, jobs, on_done)


def side_by_side(
    carry: Callable[[Asked], Found], asked: Sequence[Asked], jobs: int, on_done: Callable[[int, Asked], None]
) -> dict[Asked, Found]:
    """What `carry` makes of each. `on_done` hears how many are done, and which was the last. The result does not depend on `jobs`."""
    wanted = list(dict.fromkeys(asked))
    found: dict[Asked, Found] = {}
    if jobs == 1:
        for one in wanted:
            found[one] = carry(one)
            on_done(len(found), one)
        return found
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        try:
            with _ctrl_c_ignored():  # by the processes that begin now: the terminal tells them, too, and it is this one that ends them
                running = {pool.submit(carry, one): one for one in wanted}
            for done in as_completed(running):
                found[running[done]] = done.result()
                on_done(len(found), running[done])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in multiprocessing.active_children():
                process.terminate()  # a run may have minutes left, and nobody waits for it
            raise
    return found


@contextmanager
def _ctrl_c_ignored() -> Iterator[None]:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
