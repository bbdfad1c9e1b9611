"""Eviction victims named by the scheduler. Two models fit in memory, and `a` is the least recently used."""

import asyncio
import time

import pytest
from worker_world import World, generate, world

from roost.cluster.errors import InvalidField
from roost.cluster.memory.victims import Victims
from roost.cluster.names import MAX_NAMED_VICTIMS
from roost.cluster.replica import Replica, victims_from_wire
from roost.scheduler_driver.admin.codec import command_to_wire
from roost.scheduler_driver.admin.commands import Command, LoadModel
from roost.worker.control.schedulers.commands import CommandHandler


async def fill(here: World, *, pins_b: bool = False) -> None:
    await here.runtime.load("a")
    await here.runtime.load("b", is_pinned=pins_b)


def resident(here: World) -> str:
    return "".join(sorted(each.model for each in here.runtime.core.cache.resident))


@pytest.mark.parametrize(("spare", "left"), [((), "bc"), (("b",), "ac"), (("unheard-of", "b", "a"), "ac"), (("c",), "bc")])
async def test_a_spare_replica_is_evicted_before_the_least_recently_used_model(spare: tuple[str, ...], left: str) -> None:
    async with world() as here:
        await fill(here)
        await generate(here.runtime, "c", spare_copies=tuple(map(Replica, spare))).completed()
        assert resident(here) == left


async def test_nothing_is_evicted_if_memory_is_free() -> None:
    async with world(budget_mb=120) as here:
        await fill(here)
        await generate(here.runtime, "c", spare_copies=(Replica("b"),)).completed()
        assert resident(here) == "abc"


async def test_a_request_cannot_evict_a_model_in_use() -> None:
    async with world() as here:
        await fill(here)
        cache = here.runtime.core.cache
        held = cache.acquire(Replica("b"), 0, time.monotonic()).lease
        await generate(here.runtime, "c", spare_copies=(Replica("b"),)).completed()
        assert resident(here) == "bc"
        assert not held.residency.is_draining


@pytest.mark.parametrize(("is_pinned", "left"), [(False, "ac"), (True, "bc")])
async def test_a_command_evicts_its_named_victims_unless_they_are_pinned(is_pinned: bool, left: str) -> None:  # noqa: FBT001
    async with world() as here:
        await fill(here, pins_b=is_pinned)
        command = command_to_wire(Command("c-1", LoadModel("c", victims=Victims((Replica("b"),)))))
        assert not (await CommandHandler(here.runtime, clock=time.monotonic).execute(command)).code
        assert resident(here) == left


@pytest.mark.parametrize(
    ("is_used", "evicts_no_other", "reason", "left"),
    [
        pytest.param(False, False, "", "ac", id="an idle one leaves"),
        pytest.param(True, False, "", "bc", id="another that is idle leaves"),
        pytest.param(True, True, "NO_CAPACITY", "ab", id="no other may"),
    ],
)
async def test_a_command_does_not_wait_for_a_spare_replica_that_is_now_in_use(
    *, is_used: bool, evicts_no_other: bool, reason: str, left: str
) -> None:
    async with world() as here:
        await fill(here)
        if is_used:
            here.runtime.core.cache.acquire(Replica("b"), 0, time.monotonic())
        command = command_to_wire(
            Command("c-1", LoadModel("c", victims=Victims(spare_copies=(Replica("b"),), evicts_no_other=evicts_no_other)))
        )
        assert ((await CommandHandler(here.runtime, clock=time.monotonic).execute(command)).reason, resident(here)) == (reason, left)


async def execute_load(here: World, model: str, *in_place_of: str) -> str:
    """Return the rejection of a load command that may evict only its named victims."""
    command = command_to_wire(
        Command(f"c-{model}", LoadModel(model, victims=Victims(tuple(map(Replica, in_place_of)), evicts_no_other=True)))
    )
    return (await CommandHandler(here.runtime, clock=time.monotonic).execute(command)).reason


@pytest.mark.parametrize(
    ("model", "in_place_of", "is_pinned", "reason", "left"),
    [
        pytest.param("c", ("b",), False, "", "ac", id="what is named makes room"),
        pytest.param("c", (), False, "NO_CAPACITY", "ab", id="the room is not free"),
        pytest.param("c", ("gone",), False, "NO_CAPACITY", "ab", id="what is named has left"),
        pytest.param("c", ("b",), True, "NO_CAPACITY", "ab", id="what is named is pinned"),
        pytest.param("a", (), False, "", "ab", id="it is there"),
    ],
)
async def test_a_spare_memory_command_evicts_only_its_named_victims(
    *, model: str, in_place_of: tuple[str, ...], is_pinned: bool, reason: str, left: str
) -> None:
    async with world() as here:
        await fill(here, pins_b=is_pinned)
        assert (await execute_load(here, model, *in_place_of), resident(here)) == (reason, left)


async def test_the_first_of_two_schedulers_gets_the_free_memory_that_both_saw() -> None:
    async with world() as here:
        await here.runtime.load("a")
        assert sorted(await asyncio.gather(execute_load(here, "b"), execute_load(here, "c"))) == ["", "NO_CAPACITY"]
        assert resident(here) in {"ab", "ac"}


@pytest.mark.parametrize("spare", [("",), ("a",) * (MAX_NAMED_VICTIMS + 1)])
def test_invalid_or_too_many_victim_names_are_rejected_by_field(spare: tuple[str, ...]) -> None:
    with pytest.raises(InvalidField, match="spare_copies"):
        victims_from_wire(spare, "spare_copies")


async def test_a_command_cancels_the_load_of_a_named_victim() -> None:
    async with world() as here:
        await here.runtime.load("a")
        here.engine.hold_loads()
        spare = asyncio.create_task(execute_load(here, "b"))
        await here.engine.until_loading("b")
        first = asyncio.create_task(execute_load(here, "c", "b"))
        assert await spare == "NO_CAPACITY"
        await here.engine.until_loading("c")
        here.engine.let_loads()
        assert (await first, resident(here), here.engine.cancelled_loads) == ("", "ac", ["b"])
