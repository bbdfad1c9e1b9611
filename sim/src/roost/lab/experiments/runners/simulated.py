"""Execute experiment runs in the simulator, singly or in parallel processes."""

import multiprocessing
import signal
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import replace

from roost.cluster.catalogue import ModelSpec
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, MODEL_BYTES, PROFILE, SAMPLE_S, TIER, RunSpec, Setup, TimedFault
from roost.sim.faults import Fault as SimulatedFault
from roost.sim.faults import kill_coordinator, kill_worker, restart_coordinator, restart_worker
from roost.sim.load.clients import Delays
from roost.sim.planes.report_links import Reports
from roost.sim.records import RunRecord
from roost.sim.simulation import Simulation
from roost.sim.workload import Ask

VARIANT_SEED_STEP = 1_000_003  # larger than any spec's seed
TIMEOUT_S = 60.0  # same as the live runner's client timeout
# Loopback RPC delays between CPython processes on an idle machine, as measured by `roost experiment reality`.
LOOPBACK = Delays(ask_s=0.003, send_s=0.002, reply_s=0.001)


def simulate_spec(spec: RunSpec, delays: Delays = LOOPBACK, variant: int = 0, *, granted: tuple[str, ...] = ()) -> RunRecord:
    """Run one experiment configuration in the simulator. The result is deterministic.

    A non-zero `variant` repeats the same requests with a different random seed. `granted` names the kinds of cluster state that schedulers
    see instantly instead of through gossip; see `roost.sim.planes.oracles`.
    """
    setup = spec.setup
    uses_snapshots = spec.plane == CENTRAL and spec.report_interval_s > 0
    simulation = Simulation(
        workers=setup.workers,
        slots=setup.slots,
        trace=_requests(spec),
        policy=setup.policy,
        plane=spec.plane,
        seed=spec.seed + VARIANT_SEED_STEP * variant,
        models=_models(setup),
        memory_bytes=setup.memory_bytes,
        warm=False,
        staleness_s=spec.report_interval_s if uses_snapshots else 0.0,
        gossip_interval_s=spec.report_interval_s if spec.plane == GOSSIP else 0.0,
        reports=None if uses_snapshots else Reports(delay_s=delays.send_s),  # one inter-process message
        delays=delays,
        may_queue=True,
        timeout_s=TIMEOUT_S,
        faults=[step for fault in spec.faults for step in _steps(setup, fault)],
        sample_s=SAMPLE_S,
        granted=granted,
    )
    record = simulation.run(duration_s=setup.duration_s).record()
    return replace(record, seed=spec.seed)


def _models(setup: Setup) -> tuple[ModelSpec, ...]:
    options: dict[str, str | int | float | bool] = {"tier": TIER, "profile": PROFILE, "time_scale": setup.time_scale}
    return tuple(
        ModelSpec(name, "simulated", "published", size_bytes=MODEL_BYTES, max_parallel=setup.slots, context_tokens=8192, options=options)
        for name in setup.model_names
    )


def _requests(spec: RunSpec) -> Iterator[Ask]:
    number_of = {name: number for number, name in enumerate(spec.setup.model_names)}
    for request in spec.requests():
        yield Ask(request.arrival_s, number_of[request.model], request.prompt_tokens, request.output_tokens)


def _steps(setup: Setup, fault: TimedFault) -> Iterator[SimulatedFault]:
    back_at_s = fault.at_s + fault.restart_after_s
    if fault.victim in setup.worker_names:
        number = setup.worker_names.index(fault.victim)
        yield from kill_worker(fault.at_s, number)
        yield from restart_worker(back_at_s, number)
    else:
        yield from kill_coordinator(fault.at_s)
        yield from restart_coordinator(back_at_s)


def simulate_all(specs: Sequence[RunSpec], jobs: int, on_done: Callable[[int, RunSpec], None]) -> dict[RunSpec, RunRecord]:
    """Simulate all experiment runs in `jobs` parallel processes, and return each run's results."""
    longest_first = sorted(specs, key=lambda spec: -spec.setup.workers)  # avoids one long run finishing alone
    return parallel_map(simulate_spec, longest_first, jobs, on_done)


def parallel_map[ItemT: Hashable, ResultT](
    function: Callable[[ItemT], ResultT], items: Sequence[ItemT], jobs: int, on_done: Callable[[int, ItemT], None]
) -> dict[ItemT, ResultT]:
    """Call `function` on each distinct item, using a pool of `jobs` processes, and return the results by item.

    To report progress, `on_done(number_finished, item)` is called as each item finishes.
    """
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
