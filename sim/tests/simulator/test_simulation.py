"""Whole runs: repeatable, complete, and faithful to how the services handle failures."""

import hashlib
import os
import subprocess
import sys
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from roost.cluster.errors import InvalidField
from roost.sim import (
    Delays,
    Fault,
    Reports,
    Run,
    Simulation,
    Tokens,
    closed_loop,
    deterministic,
    equal_models,
    exponential,
    kill_coordinator,
    kill_worker,
    partition,
    poisson,
    restart_coordinator,
    restart_worker,
    zipf,
)
from roost.sim.load.distributions import Distribution
from roost.sim.records import FAILED, SERVED, RequestRecord
from roost.sim.workers.models import speeds_of
from roost.sim.workload import Ask

PLANES = ("central", "gossip", "hybrid")


def busy(
    plane: str,
    *faults: Fault,
    policy: str = "weighted-score",
    seed: int = 1,
    seconds: float = 20.0,
    model: str = "auto",
    timeout_s: float | None = None,
    rate_per_s: float = 12.0,
) -> Run:
    simulation = Simulation(
        workers=6,
        slots=2,
        plane=plane,
        policy=policy,
        arrivals=poisson(rate_per_s),
        service=exponential(0.4),
        models=10,
        popularity=zipf(10, 1.0),
        cache_models=3,
        load=0.5,
        reports=Reports(),
        delays=Delays(0.001, 0.0005, 0.0005),
        may_queue=True,
        faults=faults,
        sample_s=1.0,
        seed=seed,
        gossip_model=model,
        timeout_s=timeout_s,
    )
    return simulation.run(duration_s=seconds)


def failed_between(run: Run, begin_s: float, end_s: float) -> int:
    return sum(record.result == FAILED for record in run.record().requests if begin_s <= record.arrival_s < end_s)


DIGEST = """
import hashlib
from roost.sim import *
for plane in ("central", "gossip", "hybrid"):
    for policy in ("weighted-score", "expected-wait"):
        run = Simulation(workers=5, slots=2, plane=plane, policy=policy, arrivals=poisson(8.0), time_scale=0.02, models=12,
            popularity=zipf(12), cache_models=3, reports=Reports(), may_queue=True, sample_s=1.0,
            faults=kill_worker(2.0, 3) + restart_worker(4.0, 3) + partition(5.0, 6.5, (1, 2))).run(duration_s=8.0)
        print(hashlib.sha256(repr(run.record()).encode()).hexdigest())
"""


@pytest.mark.slow
def test_a_seed_gives_the_same_run_in_every_process() -> None:
    def digests(hash_seed: str) -> str:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        return subprocess.run([sys.executable, "-c", DIGEST], env=environment, capture_output=True, text=True, check=True).stdout

    first = digests("1")
    assert len(set(first.split())) == 6
    assert digests("2") == first


def test_another_seed_gives_another_run() -> None:
    def digest(seed: int) -> str:
        return hashlib.sha256(repr(busy("central", seed=seed, seconds=5.0).record()).encode()).hexdigest()

    assert digest(1) == digest(1) != digest(2)


@settings(max_examples=12)
@given(
    plane=st.sampled_from(PLANES),
    model=st.sampled_from(["protocol", "drawn"]),
    policy=st.sampled_from(["weighted-score", "least-loaded", "consistent-hash", "expected-wait", "power-of-3"]),
    seed=st.integers(0, 1_000),
    crashes=st.lists(st.tuples(st.floats(0.5, 6.0), st.integers(0, 4)), max_size=2),
    others=st.sampled_from([(), partition(3.0, 4.0, (0, 1)), kill_coordinator(2.0) + restart_coordinator(5.0)]),
)
@pytest.mark.slow
def test_every_request_ends_once_and_its_times_add_up(
    plane: str, model: str, policy: str, seed: int, crashes: list[tuple[float, int]], others: tuple[Fault, ...]
) -> None:
    faults = [fault for at, worker in crashes for fault in kill_worker(at, worker) + restart_worker(at + 2.0, worker)]
    faults += others
    simulation = Simulation(
        workers=5,
        slots=2,
        plane=plane,
        policy=policy,
        arrivals=poisson(15.0),
        service=exponential(0.3),
        models=6,
        cache_models=2,
        load=0.3,
        queue_capacity=20,
        reports=Reports(),
        may_queue=True,
        faults=faults,
        seed=seed,
        gossip_model=model,
    )
    run = simulation.run(duration_s=8.0)
    assert run.totals["open"] == 0
    for record in run.record().requests:
        if record.is_served:
            assert 0 <= record.wait_s <= record.ttft_s + 1e-9
            assert record.ttft_s <= record.sojourn_s + 1e-9
            assert record.queue_s + record.load_s <= record.wait_s + 1e-9
            assert record.action
            assert record.worker
        assert record.attempts <= 8
    for machine in simulation.machines:
        assert machine.slots.unfinished == 0 or not machine.is_up
        assert not machine.active_requests


@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize("service", [exponential(2.0), None], ids=["drawn", "by tokens"])
def test_streams_on_a_crashed_worker_resume_elsewhere(plane: str, service: Distribution | None) -> None:
    def simulate(*faults: Fault) -> list[RequestRecord]:
        simulation = Simulation(
            workers=3,
            slots=4,
            plane=plane,
            policy="round-robin",
            arrivals=poisson(3.0),
            service=service,
            time_scale=20.0,
            models=1,
            load=0.1,
            faults=faults,
        )
        return list(simulation.run(duration_s=20.0).record().requests)

    whole, with_crashes = simulate(), simulate(*kill_worker(6.0, 0), *kill_worker(6.2, 1))
    assert all(record.is_served for record in with_crashes)
    resumed = [
        (before, after)
        for before, after in zip(whole, with_crashes, strict=True)
        if before.arrival_s + before.ttft_s < 6.0 < before.arrival_s + before.sojourn_s and after.attempts > before.attempts
    ]
    assert resumed
    for before, after in resumed:
        assert (after.wait_s, after.ttft_s) == (before.wait_s, before.ttft_s), "its first token was delivered before the crash"
        assert after.sojourn_s > before.sojourn_s


def test_workers_that_served_before_are_called_while_the_coordinator_is_down_and_new_models_wait_for_it() -> None:
    run = busy("central", *kill_coordinator(6.0), *restart_coordinator(10.0))
    records = run.record().requests
    served = {record.model for record in records if record.arrival_s + record.sojourn_s < 6.0}
    down = [record for record in records if 6.1 <= record.arrival_s < 9.0]
    assert len(down) > 20
    assert all(record.arrival_s + record.wait_s < 10.0 for record in down if record.model in served)
    assert all(record.arrival_s + record.wait_s >= 10.0 for record in down if record.model not in served)
    assert all(record.is_served for record in records)


def test_a_request_without_a_known_worker_fails_at_its_deadline_during_a_longer_coordinator_outage() -> None:
    run = busy("central", *kill_coordinator(0.0), *restart_coordinator(4.0), timeout_s=2.0)
    down = [record for record in run.record().requests if record.arrival_s < 2.0]
    assert len(down) > 10
    assert {record.result for record in down} == {FAILED}
    assert max(record.sojourn_s for record in down) <= 2.0


def goodput(rate: float, seed: int) -> float:
    """Return the requests per second completed within 10 s, with a capacity of 16 and arrivals at `rate`."""
    simulation = Simulation(
        workers=4,
        slots=2,
        models=4,
        arrivals=poisson(rate),
        service=exponential(0.5),
        reports=Reports(),
        delays=Delays(0.001, 0.0005, 0.0005),
        may_queue=True,
        timeout_s=10.0,
        seed=seed,
    )
    records = simulation.run(duration_s=60.0).record().requests
    return sum(record.is_served and record.sojourn_s <= 10.0 and record.arrival_s + record.sojourn_s <= 60.0 for record in records) / 60.0


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.sweep(0)
def test_goodput_under_overload_with_deadlines_matches_the_best_load(seed: int) -> None:
    peak = max(goodput(rate, seed) for rate in (14.0, 16.0, 20.0))
    assert goodput(32.0, seed) >= 0.9 * peak


def test_sidecars_keep_serving_when_the_coordinator_crashes() -> None:
    run = busy("hybrid", *kill_coordinator(6.0))
    assert failed_between(run, 0.0, 20.0) == 0
    assert run.record().events[0] == (6.0, "coordinator killed")


@pytest.mark.parametrize("model", ["protocol", "drawn"])
def test_a_crashed_node_is_detected_and_affects_only_its_own_requests(model: str) -> None:
    run = busy("gossip", *kill_worker(6.0, 2), model=model, rate_per_s=4.0)  # so few that no queued request is re-routed
    lost = [record for record in run.record().requests if record.result == FAILED]
    assert len(lost) <= 2  # as many as it had slots: the other requests were retried elsewhere
    late = [record for record in run.record().requests if record.arrival_s > 12.0]
    assert all(record.worker != "worker-2" and record.attempts == 1 for record in late)
    if model == "protocol":
        noticed = [at for at, what in run.events if what == "a sidecar finds worker-2 suspected"]
        assert 6.0 < noticed[0] < 9.0


def test_a_worker_that_comes_back_is_used_again() -> None:
    for plane in PLANES:
        run = busy(plane, *kill_worker(4.0, 2), *restart_worker(8.0, 2), policy="least-loaded")
        assert any(record.worker == "worker-2" and record.arrival_s > 12.0 for record in run.record().requests), plane


def test_partitioned_workers_get_no_requests_once_the_partition_is_detected() -> None:
    run = busy("central", *partition(5.0, 15.0, (0, 1)), seconds=25.0)
    during = [record for record in run.record().requests if 9.0 <= record.arrival_s < 14.0]
    assert all(record.worker not in {"worker-0", "worker-1"} for record in during)
    after = Counter(record.worker for record in run.record().requests if record.arrival_s > 18.0)
    assert after["worker-0"] + after["worker-1"] > 0


def test_closed_loop_clients_wait_for_their_responses() -> None:
    simulation = Simulation(workers=2, slots=2, arrivals=closed_loop(3, think=deterministic(0.5)), service=1.0, policy="least-loaded")
    run = simulation.run(duration_s=30.0)
    assert max(run.waits) == 0.0
    assert len(run.waits) == 3 * 20  # a round takes 1.5 s


@pytest.mark.slow
@pytest.mark.theory
def test_late_binding_loads_less_when_models_exceed_memory() -> None:
    def loads(policy: str) -> float:
        simulation = Simulation(
            workers=4,
            slots=2,
            arrivals=closed_loop(32),
            service=0.02,
            load=0.5,
            models=8,
            popularity=zipf(8, 0.9),
            cache_models=2,
            policy=policy,
            reports=Reports(),
            may_queue=True,
        )
        return simulation.run(duration_s=20.0).totals["loads"]

    assert loads("expected-wait") < loads("least-loaded") / 5


def test_a_request_queued_in_the_scheduler_for_a_load_is_a_join_and_not_a_hit() -> None:
    trace = [Ask(at / 100, 0, service_s=0.05) for at in range(20)]
    simulation = Simulation(
        workers=2,
        models=3,
        cache_models=1,
        load=1.0,
        service="trace",
        trace=trace,
        policy="expected-wait",
        reports=Reports(),
        may_queue=True,
    )
    run = simulation.run()
    counts = Counter(record.result for record in run.record().requests)
    assert counts["hit"] == 0
    assert counts["cold_start"] + counts["join"] == 20
    statistics = simulation.plane.placer.statistics  # type: ignore[attr-defined]
    assert (statistics.hits, statistics.joins) == (0, counts["join"])


@pytest.mark.parametrize("plane", ["central", pytest.param("gossip", marks=[pytest.mark.slow, pytest.mark.theory])])
def test_workers_schedulers_and_clients_count_the_same_hits_joins_and_cold_starts(plane: str) -> None:
    simulation = Simulation(
        workers=4,
        slots=2,
        plane=plane,
        models=12,
        popularity=zipf(12, 0.7),
        cache_models=2,
        load=0.5,
        arrivals=poisson(30.0),
        service=exponential(0.1),
        policy="expected-wait",
        may_queue=True,
        reports=Reports(),
        seed=3,
    )
    records = simulation.run(requests=1_500).record().requests
    clients = Counter(request.result for request in records)
    workers: Counter[str] = Counter()
    for machine in simulation.machines:
        workers.update({result.value: count for result, count in machine.outcomes.lookups.items()})
    assert clients == workers
    assert set(workers) == {"hit", "join", "cold_start"}
    deciders: Counter[str] = Counter()
    for decider in simulation.plane.deciders:  # type: ignore[attr-defined]
        counted = decider.placer.statistics
        deciders.update({"hit": counted.hits, "join": counted.joins, "cold_start": counted.cold_starts})
    assert deciders == workers


def test_a_load_started_before_a_crash_does_not_affect_the_next_epoch() -> None:
    simulation = Simulation(
        models=2,
        cache_models=1,
        load=5.0,
        service=0.1,
        trace=[Ask(0.5, 0), Ask(3.0, 1)],
        faults=(*kill_worker(2.0, 0), *restart_worker(2.5, 0)),
        max_attempts=1,
    )
    run = simulation.run()
    assert [request.result for request in run.record().requests] == ["failed", "cold_start"]
    assert run.totals["loads"] == 1


def test_a_single_generation_takes_the_engines_stated_time() -> None:
    model = equal_models(1, slots=4, size_bytes=16_060_000_000)
    speed = speeds_of(model, 1.0)["model-0"]
    run = Simulation(slots=4, models=model, trace=[Ask(0.0, 0, 100, 50)]).run()
    assert run.ttfts[0] == pytest.approx(speed.prefill_s(100, 1) + speed.decode_s(1))
    assert run.sojourns[0] == pytest.approx(speed.prefill_s(100, 1) + 50 * speed.decode_s(1))


def test_generations_of_one_model_slow_each_other_down_while_they_run_together() -> None:
    model = equal_models(1, slots=2, size_bytes=16_060_000_000)
    speed = speeds_of(model, 1.0)["model-0"]
    run = Simulation(slots=2, models=model, trace=[Ask(0.0, 0, 100, 50), Ask(0.0, 0, 100, 50)]).run()
    first_ends = speed.prefill_s(100, 1) + 50 * speed.decode_s(2)
    left = 50 - (first_ends - speed.prefill_s(100, 2)) / speed.decode_s(2)
    assert run.sojourns == pytest.approx([first_ends, first_ends + left * speed.decode_s(1)])


def test_a_trace_may_specify_each_requests_duration() -> None:
    run = Simulation(service="trace", trace=[Ask(0.0, 0, service_s=2.0), Ask(1.0, 0, service_s=0.5)]).run()
    assert list(run.sojourns) == [2.0, 1.5]


def test_a_load_is_waited_for_and_the_next_request_joins_it() -> None:
    trace = [Ask(0.0, 0, service_s=1.0), Ask(1.0, 0, service_s=1.0), Ask(5.0, 0, service_s=1.0)]
    simulation = Simulation(slots=2, models=2, cache_models=1, load=3.0, service=1.0, trace=trace)
    records = simulation.run().record().requests
    assert [record.result for record in records] == ["cold_start", "join", "hit"]
    assert [record.load_s for record in records] == [3.0, 2.0, 0.0]
    assert [record.action for record in records] == ["COLD_START", "COLD_START", "SERVE"]


@pytest.mark.slow
@pytest.mark.theory
def test_drawn_delays_behave_like_the_protocol() -> None:
    protocol, drawn = (busy("gossip", seconds=40.0, model=model) for model in ("protocol", "drawn"))
    assert drawn.hit_rate == pytest.approx(protocol.hit_rate, abs=0.05)
    assert all(record.result in SERVED for record in drawn.record().requests)


@pytest.mark.parametrize(
    ("given", "pattern"),
    [
        ({}, "arrivals.*trace"),
        ({"arrivals": poisson(1.0), "workers": 0}, "workers .*0"),
        ({"arrivals": poisson(1.0), "workers": 20_001}, "workers .*20001"),
        ({"arrivals": poisson(1.0), "slots": 1.5}, "slots .*1.5"),
        ({"arrivals": poisson(1.0), "max_attempts": 0}, "max_attempts"),
        ({"arrivals": poisson(1.0), "timeout_s": 0.0}, "timeout_s"),
        ({"arrivals": poisson(1.0), "sample_s": float("nan")}, "sample_s"),
        ({"arrivals": poisson(1.0), "first_token_share": 2.0}, "first_token_share .*2.0"),
        ({"arrivals": poisson(1.0), "service": -1.0}, "service .*-1.0"),
        ({"arrivals": poisson(1.0), "service": "long"}, "service .*'long'"),
        ({"arrivals": poisson(1.0), "load": float("inf")}, "load"),
        ({"arrivals": poisson(1.0), "gossip_model": "x"}, "gossip_model"),
        ({"arrivals": poisson(1.0), "memory_bytes": -5}, "memory_bytes"),
        ({"arrivals": 3.0}, "arrivals"),
        ({"arrivals": poisson(1.0), "reports": True}, "reports"),
        ({"arrivals": poisson(1.0), "delays": 0.1}, "delays"),
        ({"arrivals": poisson(1.0), "tokens": 100}, "tokens"),
        ({"arrivals": poisson(1.0), "popularity": [0.5, 0.5]}, "popularity"),
        ({"arrivals": poisson(1.0), "plane": "anarchy"}, "plane"),
        ({"arrivals": poisson(1.0), "policy": "best"}, "'best'.*expected-wait"),
        ({"arrivals": poisson(1.0), "models": 3, "cache_models": 1, "warm": True}, "warm"),
        ({"arrivals": poisson(1.0), "staleness_s": 1.0, "reports": Reports()}, "staleness_s"),
        ({"arrivals": poisson(1.0), "faults": kill_worker(1.0, 1)}, "faults .*worker 1"),
        ({"arrivals": poisson(1.0), "models": 3, "popularity": zipf(2)}, "popularity .*2 models.* 3"),
    ],
)
def test_an_unsupported_configuration_is_named_in_the_error(given: dict[str, object], pattern: str) -> None:
    with pytest.raises((ValueError, InvalidField), match=pattern):
        Simulation(**{"service": 1.0, **given})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("trace", "pattern"),
    [
        ([Ask(1.0, 0), Ask(0.5, 0)], "request 1 .*0.5 s.* 1.0 s"),
        ([Ask(-1.0, 0)], "request 0 .*-1.0 s"),
        ([Ask(float("nan"), 0)], "request 0 .*nan s"),
        ([Ask(0.0, 0), Ask(0.0, 2)], "request 1 .*model 2"),
    ],
)
def test_an_invalid_trace_error_names_the_request(trace: list[Ask], pattern: str) -> None:
    with pytest.raises(ValueError, match=pattern):
        Simulation(trace=trace, models=2, service=1.0).run()


def test_a_simulation_runs_once_and_for_some_time() -> None:
    simulation = Simulation(arrivals=poisson(1.0), service=0.1)
    for bad in ({"requests": 0}, {"duration_s": -1.0}, {"duration_s": float("inf")}):
        with pytest.raises(ValueError, match=next(iter(bad))):
            simulation.run(**bad)
    with pytest.raises(ValueError, match="duration_s"):
        simulation.run()
    assert len(simulation.run(requests=3).waits) == 3
    with pytest.raises(ValueError, match="once"):
        simulation.run(requests=3)


def test_prompt_and_response_lengths_determine_the_duration() -> None:
    def mean(output: float) -> float:
        tokens = Tokens(prompt=deterministic(10.0), output=deterministic(output))
        sojourns = Simulation(slots=8, arrivals=poisson(1.0), tokens=tokens, models=1).run(requests=50).sojourns
        return sum(sojourns) / len(sojourns)

    assert mean(200.0) > 1.9 * mean(100.0)


def test_a_request_for_a_ready_model_bypasses_those_that_wait_for_a_load() -> None:
    trace = [Ask(0.0, 0, service_s=1.0), Ask(12.0, 1, service_s=1.0), Ask(13.0, 0, service_s=1.0)]
    run = Simulation(slots=2, models=2, cache_models=2, warm=False, load=10.0, trace=trace, service="trace").run()
    assert list(run.waits) == pytest.approx([10.0, 10.0, 0.0])
