"""Sidecars on lossy, one-way and partitioned networks, without operator action."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from roost.client.gossip import Membership, MemberStatus

from .networks import Network, network
from .processes import Cluster

pytestmark = pytest.mark.slow

NAMES = ("worker-1", "worker-2", "worker-3", "worker-4")
WATCHED_S = 20.0


def all_are(wanted: MemberStatus, *names: str) -> Callable[[Membership], bool]:
    return lambda members: {member.node_id for member in members.members if member.status is wanted} >= set(names)


@asynccontextmanager
async def formed(folder: Path, wires: Network) -> AsyncIterator[Cluster]:
    made = Cluster(folder, wires.place)
    try:
        await made.start(NAMES[0], port="7946", grpc_port="7846")  # the seed
        await asyncio.gather(*(made.start(name, port="7946", grpc_port="7846") for name in NAMES[1:]))
        await all_members_see(made, MemberStatus.ALIVE, NAMES, NAMES)
        yield made
    finally:
        await made.stop()


async def all_members_see(made: Cluster, wanted: MemberStatus, watchers: tuple[str, ...], names: tuple[str, ...]) -> None:
    await asyncio.gather(*(made.await_members(watcher, all_are(wanted, *names)) for watcher in watchers))


async def no_member_dies(made: Cluster) -> None:
    """Assert that no sidecar declares another dead while it is watched."""
    watching = [made.await_members(name, lambda members: any(m.status is MemberStatus.DEAD for m in members.members)) for name in NAMES]
    tasks = [asyncio.create_task(one) for one in watching]
    died, _ = await asyncio.wait(tasks, timeout=WATCHED_S, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert not died, "\n".join(made.sidecars[name].log.read_text() for name in NAMES)


@pytest.mark.theory
@pytest.mark.sweep(0)
async def test_no_member_is_declared_dead_with_a_third_of_packets_lost(tmp_path: Path) -> None:
    with network(len(NAMES)) as wires:
        async with formed(tmp_path, wires) as made:
            for number in range(1, len(NAMES) + 1):
                wires.drop(number, "--protocol", "udp", "--match", "statistic", "--mode", "random", "--probability", "0.33")
                wires.drop(number, "--protocol", "tcp", "--match", "statistic", "--mode", "random", "--probability", "0.05")
            await no_member_dies(made)
            assert min(wires.lost_packets(number) for number in range(1, len(NAMES) + 1)) > 20


@pytest.mark.sweep(0)
async def test_no_member_is_declared_dead_over_a_one_way_link(tmp_path: Path) -> None:
    with network(len(NAMES)) as wires:
        async with formed(tmp_path, wires) as made:
            wires.drop_from(1, 2)
            await no_member_dies(made)
            assert wires.lost_packets(1) > 20


async def test_a_partition_declares_the_other_side_dead_and_heals_by_itself(tmp_path: Path) -> None:
    with network(len(NAMES)) as wires:
        async with formed(tmp_path, wires) as made:
            one, other = NAMES[:2], NAMES[2:]
            for number in (1, 2):
                wires.drop_from(number, 3, 4)
            for number in (3, 4):
                wires.drop_from(number, 1, 2)
            await all_members_see(made, MemberStatus.DEAD, one, other)
            await all_members_see(made, MemberStatus.DEAD, other, one)
            await all_members_see(made, MemberStatus.ALIVE, one, one)
            await all_members_see(made, MemberStatus.ALIVE, other, other)
            wires.heal()
            await all_members_see(made, MemberStatus.ALIVE, NAMES, NAMES)  # the cluster retries each dead member about once per 30 s


async def test_members_killed_together_and_restarted_form_one_cluster_again(tmp_path: Path) -> None:
    with network(len(NAMES)) as wires:
        async with formed(tmp_path, wires) as made:
            await asyncio.gather(*(made.sidecars[name].kill() for name in NAMES))
            await asyncio.gather(*(made.start(name, port="7946", grpc_port="7846") for name in NAMES))
            await all_members_see(made, MemberStatus.ALIVE, NAMES, NAMES)
