"""The chaos runner's logic without processes, and a few scenarios on real ones, judged by tokens and failures but never by timing."""

import json
import random
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from fork_server import run
from hypothesis import given
from hypothesis import strategies as st
from local_cluster import clean_environment

from roost.cli.local.process_specs import ETCD_MEMBERS
from roost.cluster.errors import InvalidField
from roost.lab.chaos.command import select_scenarios
from roost.lab.chaos.core.report import ScenarioResult, Trial, render_report
from roost.lab.chaos.core.scenario import PROXY, SERVER, ChaosBackend, ChaosScenario, FaultKind, schedule
from roost.lab.chaos.core.scenarios import CHAOS_SCENARIOS, over_http
from roost.lab.chaos.core.stream_check import CheckedStream, GoodputTracker, StallTracker
from roost.lab.chaos.leader_watch import stale_commands
from roost.lab.chaos.trials import run_scenario

LOSSLESS = Trial(requests=10, tokens=900, lost=0, repeated=0, wrong=0, failures=(), recovery_s=0.2, longest_s=3.1)
CHEAPEST = ("worker-killed",)
CHEAP = (
    "coordinator-killed",
    "sidecar-killed",
    "worker-ended",
    "coordinator-lost",
    "pair-killed",
    "sidecars-restarted",
    "server-down",
    "server-failing",
    "odd-callers",
)


def named(name: str) -> ChaosScenario:
    return next(scenario for scenario in CHAOS_SCENARIOS if scenario.name == name)


@given(st.integers(0, 40), st.integers(0, 2**32))
def test_only_a_stream_delivered_in_order_has_no_errors(length: int, seed: int) -> None:
    expected = [f"t{index}" for index in range(length)]
    ordered = CheckedStream(expected)
    for index, text in enumerate(expected):
        ordered.check_token(index, text)
    ordered.complete()
    assert (ordered.lost, ordered.repeated, ordered.wrong) == (0, 0, 0)

    kept = [index for index in range(length) if random.Random(seed + index).random() < 0.5]
    gappy = CheckedStream(expected)
    for index in kept:
        gappy.check_token(index, expected[index])
        gappy.check_token(index, expected[index])
    gappy.complete()
    assert (gappy.lost, gappy.repeated, gappy.wrong) == (length - len(kept), len(kept), 0)


def test_a_token_from_another_output_or_beyond_the_end_is_an_error() -> None:
    stream = CheckedStream(["a", "b"])
    for index, text in enumerate(("a", "x", "c")):
        stream.check_token(index, text)
    assert stream.wrong == 2


def test_recovery_is_the_time_without_any_token_and_the_longest_wait_that_of_one_request() -> None:
    stalls = StallTracker()
    stalls.opened(1, 0.0)
    stalls.opened(2, 0.0)
    stalls.begin(5.0)
    stalls.token(1, 6.0)
    stalls.token(1, 7.5)
    stalls.token(2, 9.0)
    stalls.closed(1, 9.0)
    stalls.closed(2, 9.0)
    stalls.opened(1, 20.0)
    stalls.token(1, 20.5)
    assert (stalls.recovery_s, stalls.longest_s) == (1.5, 4.0)


def test_goodput_counts_the_tokens_of_completed_responses() -> None:
    useful = GoodputTracker()
    useful.add([0.5, 1.0, 2.0, 3.0])
    useful.add([4.0, 5.0, 6.0, 9.0])
    assert (useful.rate(1.0, 4.0), useful.rate(4.0, 8.0)) == (1.0, 0.75)


ENDS = {
    FaultKind.KILL: FaultKind.START,
    FaultKind.STOP: FaultKind.CONTINUE,
    FaultKind.FILL_DISK: FaultKind.FREE_DISK,
    FaultKind.CORRUPT: FaultKind.RESTORE,
    FaultKind.REMOVE: FaultKind.RESTORE,
}
ENDS |= {
    FaultKind.FAIL_REQUESTS: FaultKind.RECOVER,
    FaultKind.STALL_STREAMS: FaultKind.RECOVER,
    FaultKind.CLOCK_AHEAD: FaultKind.RESTART,
    FaultKind.CLOCK_BEHIND: FaultKind.RESTART,
}


@pytest.mark.parametrize("scenario", CHAOS_SCENARIOS, ids=lambda scenario: scenario.name)
def test_a_schedule_is_drawn_by_its_seed_and_ends_what_it_begins(scenario: ChaosScenario) -> None:
    faults = schedule(scenario, begins_s=1.0, rng=random.Random(7))
    assert faults == schedule(scenario, begins_s=1.0, rng=random.Random(7))
    assert list(faults) == sorted(faults, key=lambda fault: fault.at_s)
    assert all(fault.at_s >= 1.0 for fault in faults)
    for at, fault in enumerate(faults):
        if fault.kind in ENDS:
            assert any(later.kind is ENDS[fault.kind] and later.process == fault.process for later in faults[at:])
        assert not fault.kind.is_network_fault or faults[-1].kind is FaultKind.HEAL


def test_auxiliary_processes_run_when_a_scenario_disturbs_them() -> None:
    for scenario in CHAOS_SCENARIOS:
        roles = {step.role for step in scenario.steps}
        assert (PROXY in roles) == (scenario.backend is ChaosBackend.PROXIES), scenario.name
        assert (SERVER in roles) == (scenario.backend is ChaosBackend.SERVERS), scenario.name


def test_a_total_outage_kills_every_etcd_member() -> None:
    killed = {fault.process for fault in schedule(named("etcd-lost"), begins_s=0.0, rng=random.Random(3)) if fault.kind is FaultKind.KILL}
    assert killed == {f"etcd-{number}" for number in range(1, ETCD_MEMBERS + 1)}


def test_commands_of_a_superseded_leader_are_counted_and_those_of_sidecars_are_not(tmp_path: Path) -> None:
    log = tmp_path / "worker-1.log"
    log.write_text("".join(f"2026 [info ] command_done code=0 command=drain term={term}\n" for term in (4, 4, 0, 9, 4, 9)))
    assert stale_commands([log]) == 1


def test_a_worker_is_killed_together_with_its_sidecar() -> None:
    processes = {fault.process for fault in schedule(named("pair-killed"), begins_s=0.0, rng=random.Random(3))}
    assert len({process.rpartition("-")[2] for process in processes}) == 1


def test_a_verdict_names_each_target_that_was_missed() -> None:
    assert ScenarioResult(named("worker-killed"), 1, (LOSSLESS,)).verdict == "holds"
    bad = Trial(requests=3, tokens=9, lost=1, repeated=0, wrong=0, failures=("NO_CAPACITY",), recovery_s=5.0, longest_s=5.0)
    verdict = ScenarioResult(named("worker-killed"), 1, (bad,)).verdict
    assert all(words in verdict for words in ("1 tokens lost", "1 requests failed (NO_CAPACITY)", "median", "worst"))
    broken = ScenarioResult(named("worker-killed"), 1, (LOSSLESS,), broken=("worker-2 did not come up",))
    assert broken.verdict.startswith("missed: ")
    assert "worker-2 did not come up" in broken.verdict
    assert not broken.is_lossless
    assert ScenarioResult(named("coordinator-stopped"), 1, skipped="no such mode").verdict == "skipped: no such mode"


def test_the_page_lists_the_command_that_repeats_each_scenario() -> None:
    text = render_report([ScenarioResult(named("worker-killed"), 4, (LOSSLESS,))], trials=1, duration_s=15)
    assert "`roost chaos --rows worker-killed --trials 1 --seed 4 --duration 15`" in text


def test_scenarios_that_were_not_run_stay_on_the_page() -> None:
    before = render_report(
        [ScenarioResult(named("split"), 4, (LOSSLESS,)), ScenarioResult(named("worker-killed"), 4)], trials=1, duration_s=8
    )
    after = render_report([ScenarioResult(named("worker-killed"), 5, (LOSSLESS,))], trials=2, duration_s=8, before=before)
    assert "--rows split --trials 1 --seed 4" in after
    assert "--rows worker-killed --trials 2 --seed 5" in after
    assert after.count("`roost chaos --rows worker-killed ") == 1
    assert after.index("--rows worker-killed") < after.index("--rows split")


def test_scenarios_are_selected_by_name_and_mode_and_a_wrong_name_is_an_error() -> None:
    assert [scenario.name for scenario in select_scenarios("sidecar-killed, worker-killed", "")] == ["worker-killed", "sidecar-killed"]
    assert {scenario.mode for scenario in select_scenarios("", "gossip")} == {"gossip"}
    with pytest.raises(InvalidField, match="nothing-such"):
        select_scenarios("nothing-such", "")


def test_real_model_scenarios_have_their_own_report_lines_and_exclude_the_burst_scenario() -> None:
    simulated, real = select_scenarios("worker-killed", ""), select_scenarios("worker-killed", "", "llama-server")
    text = render_report([ScenarioResult(scenario, 4, (LOSSLESS,)) for scenario in (*real, *simulated)], trials=1, duration_s=8)
    text = render_report([ScenarioResult(real[0], 5, (LOSSLESS,))], trials=1, duration_s=8, before=text)
    assert text.index("--rows worker-killed --trials 1 --seed 4") < text.index(
        "--rows worker-killed --engine llama-server --trials 1 --seed 5"
    )
    assert text.count("--engine") == 1
    assert "crowd" not in {scenario.name for scenario in select_scenarios("", "", "llamacpp")}
    for rows, engine in (("crowd", "llamacpp"), ("", "vllm")):
        with pytest.raises(InvalidField):
            select_scenarios(rows, "", engine)


def test_a_stream_marked_approximate_may_differ_in_text_but_loses_no_token() -> None:
    stream = CheckedStream(("a", "b", "c", "d"))
    stream.check_token(0, "a")
    stream.may_differ = True
    stream.check_token(1, "x")
    stream.check_token(3, "y")
    stream.complete()
    assert (stream.lost, stream.repeated, stream.wrong) == (1, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [*CHEAPEST, *(pytest.param(scenario, marks=pytest.mark.theory) for scenario in CHEAP)])
@pytest.mark.sweep(1)
def test_no_token_and_no_request_is_lost_on_real_processes(scenario: str) -> None:
    done = run("roost.cli", "chaos", "--rows", scenario, "--duration", "4", "--json", environment=clean_environment())
    (view,) = json.loads(done.stdout)["rows"]
    assert view["is_whole"], (view, done.stderr)


@pytest.mark.slow
async def test_a_cluster_that_cannot_start_names_a_log_that_still_exists(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    scenario = replace(named("worker-killed"), worker_flags=("--no-such-flag",))
    result = await run_scenario(scenario, trials=1, seed=1, duration_s=1.0)
    [log] = [path for path in tmp_path.rglob("*.log") if str(path) in result.broken[0]]
    assert "--no-such-flag" in log.read_text()


@pytest.mark.slow
async def test_a_killed_worker_loses_no_token_of_a_forwarded_http_stream() -> None:
    result = await run_scenario(over_http(named("worker-killed")), trials=1, seed=1, duration_s=1.0)
    assert result.is_lossless, result
    assert result.trials[0].tokens > 0
