"""Leader election through a Kubernetes Lease. A stand-in enforces the API's rules; tests/kubernetes uses a real API server."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from api_server import ApiServerStandIn, account_in, serving

from roost.coordinator.lease.kubernetes import LEASE_S, ApiServer, LeaseElection, in_cluster_api_server
from roost.coordinator.lease.leadership import Leadership
from roost.infra.process.startup import CannotStart


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


class Candidate:
    """One of several coordinators that share a clock."""

    def __init__(self, name: str, clock: Clock, server: ApiServer) -> None:
        self.leadership = Leadership(clock, is_alone=False)
        self.election = LeaseElection(server, "roost", self.leadership, name, clock=clock)

    async def run_round(self) -> bool:
        await self.election.run_round()
        return self.leadership.is_leading


@pytest.fixture
def api() -> Iterator[ApiServerStandIn]:
    with serving() as server:
        yield server


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def one(api: ApiServerStandIn, clock: Clock, tmp_path: Path) -> Candidate:
    return Candidate("one", clock, ApiServer(f"http://127.0.0.1:{api.server_port}", account_in(tmp_path)))


@pytest.fixture
def other(api: ApiServerStandIn, clock: Clock, tmp_path: Path) -> Candidate:
    return Candidate("other", clock, ApiServer(f"http://127.0.0.1:{api.server_port}", account_in(tmp_path)))


def spec_of(api: ApiServerStandIn) -> dict[str, Any]:
    found: dict[str, Any] = api.leases["roost"]["spec"]
    return found


async def test_one_of_two_coordinators_leads_for_as_long_as_it_renews(clock: Clock, one: Candidate, other: Candidate) -> None:
    assert await one.run_round()
    term = one.leadership.check()
    for _ in range(20):
        clock.now += LEASE_S / 2
        assert await one.run_round()
        assert not await other.run_round()
    assert one.leadership.check() == term


async def test_a_silent_leader_stops_before_another_one_begins_a_later_term(clock: Clock, one: Candidate, other: Candidate) -> None:
    assert await one.run_round()
    term = one.leadership.check()
    assert not await other.run_round()
    clock.now += LEASE_S - 0.1
    assert not one.leadership.is_leading
    assert not await other.run_round()
    clock.now += 0.2
    assert await other.run_round()
    assert other.leadership.check() > term
    assert not await one.run_round()


async def test_of_two_that_take_a_free_lease_at_once_one_gets_it(
    api: ApiServerStandIn, clock: Clock, one: Candidate, other: Candidate
) -> None:
    for _ in range(10):
        leading = await asyncio.gather(one.run_round(), other.run_round())
        assert sum(leading) == 1
        clock.now += 2 * LEASE_S
        api.leases.clear()


async def test_a_stopping_leader_releases_the_lease_immediately(api: ApiServerStandIn, one: Candidate, other: Candidate) -> None:
    assert await one.run_round()
    running = asyncio.create_task(one.election.run())
    await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait({running})
    assert spec_of(api)["holderIdentity"] == ""
    assert await other.run_round()
    assert not await one.run_round()


async def test_terms_increase_regardless_of_clocks_and_after_the_lease_is_deleted(
    api: ApiServerStandIn, clock: Clock, one: Candidate, other: Candidate
) -> None:
    assert await one.run_round()
    first = one.leadership.check()
    spec_of(api)["acquireTime"] = "2999-01-01T00:00:00.000000Z"  # by a clock that is ahead
    await other.run_round()
    clock.now += 2 * LEASE_S
    assert await other.run_round()
    assert other.leadership.check() > first + 10**15
    clock.now += 2 * LEASE_S
    api.leases.clear()
    assert await one.run_round()
    assert one.leadership.check() > first


async def test_a_permission_error_names_the_missing_permission(clock: Clock, api: ApiServerStandIn, tmp_path: Path) -> None:
    stranger = Candidate("one", clock, ApiServer(f"http://127.0.0.1:{api.server_port}", account_in(tmp_path, "another")))
    with pytest.raises(ValueError, match=r"coordination\.k8s\.io"):
        await stranger.run_round()
    assert not stranger.leadership.is_leading


def test_the_api_server_is_found_only_inside_a_pod(tmp_path: Path) -> None:
    with pytest.raises(CannotStart, match="--kubernetes-lease"):
        in_cluster_api_server({}, account_in(tmp_path))
    found = in_cluster_api_server({"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "6443"}, account_in(tmp_path))
    assert found.leases == "https://[fd00::1]:6443/apis/coordination.k8s.io/v1/namespaces/roost/leases"


@pytest.mark.parametrize("call_s", [1.2, 2.0])
async def test_a_term_outlasts_slow_api_calls(api: ApiServerStandIn, clock: Clock, tmp_path: Path, call_s: float) -> None:
    leading: list[bool] = []

    class SlowServer(ApiServer):
        async def call(self, method: str, url: str, body: Any = None) -> Any:
            clock.now += call_s
            leading.append(slow.leadership.is_leading)
            return await super().call(method, url, body)

    slow = Candidate("one", clock, SlowServer(f"http://127.0.0.1:{api.server_port}", account_in(tmp_path)))
    assert await slow.run_round()
    term = slow.leadership.check()
    leading.clear()
    for _ in range(5):
        await slow.run_round()
    assert set(leading) == {True}
    assert slow.leadership.check() == term


async def test_a_response_that_takes_over_a_second_is_used(api: ApiServerStandIn, one: Candidate) -> None:
    api.lock.acquire()  # holds up writes
    asyncio.get_running_loop().call_later(1.2, api.lock.release)
    assert await one.run_round()


async def test_a_deleted_lease_is_not_taken_while_its_holder_may_lead(
    api: ApiServerStandIn, clock: Clock, one: Candidate, other: Candidate
) -> None:
    one.leadership.observe(10**17)  # far ahead of every clock
    assert await one.run_round()
    term = one.leadership.check()
    assert not await other.run_round()
    api.leases.clear()
    assert not await other.run_round()
    clock.now += LEASE_S
    assert await other.run_round()
    assert other.leadership.check() > term > 10**17


async def test_only_the_holder_can_outbid_a_term_that_a_worker_knows(clock: Clock, one: Candidate, other: Candidate) -> None:
    assert await one.run_round()
    stale = one.leadership.check()
    one.leadership.observe(10**17)
    assert one.leadership.check() == stale
    assert not await other.run_round()
    clock.now += LEASE_S
    assert await other.run_round()
    assert not await one.run_round()
    other.leadership.observe(10**17)
    assert await other.run_round()
    assert other.leadership.check() > 10**17
