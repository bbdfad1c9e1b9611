"""The seeded adversarial simulation, and tests that its checkers detect violations."""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from roost.gossip.protocol.config import LAN
from roost.gossip.protocol.membership.members import Member
from roost.gossip.protocol.messages import HotRecord, Status, Suspect
from roost.gossip.protocol.state.cold_state import ColdState

from .conversation import address_of, alive, deliver
from .simulation.checkers import (
    Bounded,
    EachMember,
    IncarnationsGrow,
    NoResurrection,
    OneStatePerIncarnation,
    SelfLiveness,
    StateIsTheOwners,
    TimersMoveOn,
    Violation,
    disagreements,
)
from .simulation.cluster import Cluster
from .simulation.measure import D, busy, crash, formed, heavy_loss, loss, move
from .simulation.run import Report, simulate

SEEDS = (0, 1, 5, 7)  # enough for every fault to occur, with both codecs
MORE_SEEDS, AT_ONCE = 20, 10  # of `make test-full`
ROOT = Path(__file__).parents[3]

HAPPENS_IN_EVERY_RUN = ("lost", "duplicated", "jittered", "cut", "sent", "suspected", "recovered", "deltas_news", "HotChanged")
HAPPENS_IN_SOME_RUN = (
    "partitions", "crashes", "restarts", "leaves", "pauses", "moves", "clocks_set_back", "died", "left", "restarted", "deltas_gap",
    "claims_contending", "EpochRaised", "late_timers", "streams_cut", "records_of_strangers", "LeaveCompleted", "probes_failed",
)  # fmt: skip


@pytest.fixture(scope="module")
def reports() -> list[Report]:
    return [simulate(seed) for seed in SEEDS]


def test_every_seed_ends_in_agreement(reports: list[Report]) -> None:
    assert len(reports) == len(SEEDS)  # a violation would have raised, with the command that replays it


def test_faults_really_happened(reports: list[Report]) -> None:
    for report in reports:
        absent = [name for name in HAPPENS_IN_EVERY_RUN if not report.counts[name]]
        assert not absent, f"seed {report.seed} never saw {absent}"
    total = sum((report.counts for report in reports), Counter[str]())
    absent = [name for name in HAPPENS_IN_SOME_RUN if not total[name]]
    assert not absent, f"no seed ever saw {absent}"


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.parametrize("first", range(0, MORE_SEEDS, AT_ONCE))
@pytest.mark.sweep(0)
def test_many_seeds_end_in_agreement(first: int) -> None:
    agreed = [simulate(seed).converged_after_s for seed in range(first, first + AT_ONCE)]
    assert len(agreed) == AT_ONCE


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 3])  # one seed per codec
def test_the_same_seed_gives_the_same_trace_byte_for_byte(seed: int) -> None:
    one, two = simulate(seed, 25, is_tracing=True), simulate(seed, 25, is_tracing=True)
    assert one.trace == two.trace
    assert len(one.trace) > 500
    assert simulate(seed + 4, 25).fingerprint != one.fingerprint


def test_the_trace_does_not_depend_on_the_hash_seed_of_the_process() -> None:
    fingerprints = set()
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-m", "services.gossip.tests.simulation", "--seed", "2", "--ticks", "15"],
            cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=True, timeout=60,
        )  # fmt: skip
        fingerprints.add(done.stdout.splitlines()[0])
    assert len(fingerprints) == 1


def test_a_failing_run_prints_its_seed_and_the_command_that_replays_it() -> None:
    with pytest.raises(Violation, match=r"(?s)no agreement.*make sim SEED=4 TICKS=20"):
        simulate(4, 20, calm_limit_s=-1.0)


# --- the checkers bite ---

OBSERVER = ("n0", 1)


def row(status: Status = Status.ALIVE, *, epoch: int = 5, incarnation: int = 3, host: str = "10.0.0.1") -> Member:
    return Member("a", (host, 7946), epoch, incarnation, status, 0.0, 1)


@pytest.mark.parametrize(
    ("checker", "before", "after"),
    [
        (IncarnationsGrow(), row(), row(incarnation=2)),
        (IncarnationsGrow(), row(), row(epoch=4, incarnation=9)),
        (NoResurrection(), row(Status.DEAD), row()),
        (NoResurrection(), row(Status.DEAD), row(Status.SUSPECT)),
        (NoResurrection(), row(Status.LEFT), row(incarnation=4)),
        (OneStatePerIncarnation(), row(Status.SUSPECT), row()),
        (OneStatePerIncarnation(), row(Status.DEAD), row(Status.SUSPECT)),
        (OneStatePerIncarnation(), row(), row(host="10.0.0.2")),
    ],
)
def test_a_member_table_checker_detects_a_violation(checker: EachMember, before: Member, after: Member) -> None:
    checker.check(OBSERVER, before, 0.0)
    with pytest.raises(Violation):
        checker.check(OBSERVER, after, 1.0)


@pytest.mark.parametrize("checker", [IncarnationsGrow(), NoResurrection(), OneStatePerIncarnation()])
def test_a_member_table_checker_accepts_valid_changes(checker: EachMember) -> None:
    steps = (
        row(),
        row(Status.SUSPECT),
        row(incarnation=4),
        row(Status.DEAD, incarnation=4),
        row(incarnation=5),
        row(epoch=6, incarnation=0),
    )
    for step in steps:
        checker.check(OBSERVER, step, 0.0)


def test_the_self_liveness_checker_detects_a_violation() -> None:
    cluster = formed(1, 3, warm_s=1.0)
    one, two, _ = cluster.hosts.values()
    assert one.node is not None
    checker = SelfLiveness()
    checker._reached = {host.name: (host.epoch, 0) for host in cluster.running()}
    checker.observe(cluster, one)
    deliver(one.node, "x", alive(two.name, epoch=10**6, address=two.address))
    with pytest.raises(Violation, match="never was"):
        checker.observe(cluster, one)


def test_the_bounds_checker_detects_a_violation() -> None:
    cluster = formed(1, 3, warm_s=1.0)
    host = cluster.running()[0]
    assert host.node is not None
    Bounded().check(host.node, 0.0)
    host.node.outbox.put(address_of("x"), Suspect("x", 1, 1, "y"))
    with pytest.raises(Violation, match="outbox"):
        Bounded().check(host.node, 0.0)
    host.node.outbox.flush(1)
    host.node.swim.suspicions.clear()
    member = next(iter(host.node.members))
    member.status = Status.SUSPECT
    with pytest.raises(Violation, match="suspicions"):
        Bounded().check(host.node, 0.0)


def test_the_timer_checker_detects_a_violation() -> None:
    cluster = formed(1, 2, warm_s=1.0)
    host = cluster.running()[0]
    assert host.node is not None
    TimersMoveOn().observe(cluster, host)
    host.node.timers.set(("gossip", 0), host.clock(cluster.now) - 1.0)
    with pytest.raises(Violation, match="overdue"):
        TimersMoveOn().observe(cluster, host)


def test_the_state_checker_detects_a_violation() -> None:
    cluster = formed(1, 3, warm_s=1.0)
    checker = StateIsTheOwners()
    for host in cluster.running():
        checker.observe(cluster, host)
    observer, other, _ = cluster.running()
    assert observer.node is not None
    assert other.node is not None
    observer.node.state.receive_records([HotRecord(other.node.identity.member_id, 9, 9, 9, 9)], 0.0)
    with pytest.raises(Violation, match="nobody wrote"):
        checker.observe(cluster, observer)
    ahead, behind = ColdState(1), ColdState(1)
    ahead.write({"a": b"1"})
    with pytest.raises(Violation, match="ahead"):
        checker.check(ahead, behind, 0.0)
    behind.write({"a": b"2"})
    with pytest.raises(Violation, match="differs"):
        checker.check(ahead, behind, 0.0)


def test_the_agreement_checker_detects_a_violation() -> None:
    cluster = formed(1, 3, warm_s=3.0)
    assert disagreements(cluster) == []
    one = cluster.running()[0]
    assert one.node is not None
    one.node.publish_keys({"zone": b"north"}, one.clock(cluster.now))
    assert len(disagreements(cluster)) == 2
    cluster.run_until(cluster.now + 3.0)
    assert disagreements(cluster) == []
    cluster.crash(one)
    assert len(disagreements(cluster)) == 2


# --- what the protocol reaches, in small ---


def test_a_crash_is_dead_everywhere_within_the_bound_and_not_before_it() -> None:
    row = crash(30, 2, 1)
    minimum = float(str(row["min_suspicion_s"]))
    assert float(str(row["everywhere_max_s"])) <= minimum + 1.6
    assert float(str(row["first_min_s"])) >= minimum - 1.0


def test_two_simultaneous_crashes_are_detected_as_fast_as_one() -> None:
    row = crash(5, 20, 1, victims=2)
    assert float(str(row["suspected_everywhere_max_s"])) <= 2.5
    assert float(str(row["everywhere_max_s"])) <= float(str(row["min_suspicion_s"])) + 1.6


def test_ten_percent_packet_loss_causes_no_false_death() -> None:
    assert loss(30, 60.0, 1)["declared_dead"] == 0


@pytest.mark.parametrize("clusters", [5, pytest.param(20, marks=[pytest.mark.slow, pytest.mark.theory])])
@pytest.mark.sweep(0)
def test_a_third_of_packets_lost_causes_no_false_death_in_a_small_cluster(clusters: int) -> None:
    assert heavy_loss(4, clusters, 0)["declared_dead"] == 0


def test_eager_pushes_in_a_busy_cluster_leave_bytes_for_the_repair_rounds() -> None:
    measured = busy(20, 4.0, 0)
    assert cast("float", measured["last_max_s"]) <= 2.0
    assert 15_000 < cast("int", measured["bytes_per_s_a_node"]) <= 30_000


def test_a_cluster_split_in_two_becomes_one_again_without_an_operator() -> None:
    cluster = formed(1, 8, swim=replace(LAN, reconnect_interval_s=5.0))
    split(cluster)
    cluster.run_until(cluster.now + 40.0)
    assert all(sum(m.status is Status.DEAD for m in host.node.members) == 4 for host in cluster.running() if host.node)
    cluster.network.cut.clear()
    cluster.run_until(cluster.now + 60.0)
    assert disagreements(cluster) == []


def split(cluster: Cluster[D]) -> None:
    hosts = list(cluster.hosts.values())
    left, right = hosts[::2], hosts[1::2]
    cluster.network.cut |= {(a.address, b.address) for a in left for b in right} | {(b.address, a.address) for a in left for b in right}


@pytest.mark.parametrize(("nodes", "most_s"), [(3, 1.0), (5, 2.0), (20, 3.0)])
def test_a_member_that_is_back_at_another_address_is_known_there_everywhere_at_once(nodes: int, most_s: float) -> None:
    row = move(nodes, 10, 1)
    everywhere_s = row["everywhere_max_s"]
    assert isinstance(everywhere_s, float)
    assert everywhere_s <= most_s, row
