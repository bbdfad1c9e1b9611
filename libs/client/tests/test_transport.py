"""Unit tests of the client's pure parts and its channel pool."""

import asyncio
from contextlib import suppress

import grpc
import pytest
from grpc_health.v1 import health_pb2
from hypothesis import given
from hypothesis import strategies as st

from roost.client.transport import cluster_caller
from roost.client.transport.channels import ChannelCache
from roost.cluster.errors import InvalidField
from roost.flow.schedulers import parse_schedulers, parse_target, parse_targets

# --- targets --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "dialled"),
    [("localhost:9000", "localhost:9000"), (" 10.0.0.1:80 ", "10.0.0.1:80"), ("[::1]:9000", "[::1]:9000"), ("roost_coordinator:9000",) * 2],
)
def test_an_address_is_dialled_as_written(text: str, dialled: str) -> None:
    assert str(parse_target(text)) == dialled


@given(st.text(max_size=30))
def test_any_string_is_a_valid_address_or_a_clear_error(text: str) -> None:
    with suppress(InvalidField):
        target = parse_target(text)
        assert parse_target(str(target)) == target


def test_one_string_may_list_several_targets_and_duplicates_count_once() -> None:
    assert [str(target) for target in parse_targets(["a:1,b:2", "a:1 c:3"])] == ["a:1", "b:2", "c:3"]


@pytest.mark.parametrize(
    ("text", "order"),
    [
        ("roost://c1:1,c2:2/s1:3,s2:4", "c1:1 c2:2 s1:3 s2:4"),
        ("roost://c1:1", "c1:1"),
        ("roost:///s1:3", "s1:3"),
        ("c1:1 roost:///s1:3 c2:2", "c1:1 c2:2 s1:3"),
    ],
)
def test_coordinators_and_sidecars_can_be_marked_separately(text: str, order: str) -> None:
    assert " ".join(map(str, parse_schedulers(text))) == order


@pytest.mark.parametrize("text", ["", "roost://", "roost:///", "http://a:1/b:2", "roost://a:1/b:2/c:3", "a:1/b:2"])
def test_a_target_list_without_a_scheduler_is_rejected_with_an_example(text: str) -> None:
    with pytest.raises(InvalidField, match="coordinator"):
        parse_schedulers(text)


# --- channels -------------------------------------------------------------------------------------


def cache_of(capacity: int, opened: list[str]) -> ChannelCache:
    def open_channel(address: str) -> grpc.aio.Channel:
        opened.append(address)
        return grpc.aio.insecure_channel(address)

    return ChannelCache(open_channel, capacity=capacity)


async def test_channels_are_shared_and_the_least_recently_used_is_closed_first() -> None:
    opened: list[str] = []
    cache = cache_of(2, opened)
    for address in ("a:1", "b:1", "a:1", "c:1", "a:1", "b:1"):
        async with cache.lease(address):
            pass
    assert opened == ["a:1", "b:1", "c:1", "b:1"]
    await cache.close()


async def test_a_channel_in_use_is_not_closed_by_others() -> None:
    cache = cache_of(1, [])
    async with cache.lease("a:1") as first, cache.lease("b:1"):
        assert first.get_state() is grpc.ChannelConnectivity.IDLE
        assert len(cache) == 2
    assert len(cache) == 1
    await cache.close()


async def test_a_forgotten_channel_is_closed_when_its_last_user_leaves() -> None:
    opened: list[str] = []
    cache = cache_of(4, opened)
    async with cache.lease("a:1") as channel:
        cache.forget("a:1")
        async with cache.lease("a:1"):
            pass
        assert channel.get_state() is grpc.ChannelConnectivity.IDLE
    assert channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN
    assert opened == ["a:1", "a:1"]
    await cache.close()


async def test_many_concurrent_leases_leave_no_more_channels_than_the_capacity() -> None:
    cache = cache_of(3, [])

    async def use(number: int) -> None:
        async with cache.lease(f"host-{number % 11}:1"):
            await asyncio.sleep(0)

    await asyncio.gather(*(use(number) for number in range(100)))
    assert len(cache) == 3
    await cache.close()


def test_the_probe_is_the_health_protocols_own_message() -> None:
    assert health_pb2.HealthCheckRequest(service="roost.v1.Scheduler").SerializeToString() == cluster_caller.SCHEDULER
    assert health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING).SerializeToString() == cluster_caller.SERVING
