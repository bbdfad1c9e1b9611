"""The scheduler driver: every caller gets one response, cancelled requests are dropped, and observers see every event."""

import asyncio
import random
from collections.abc import Sequence

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import DeadlineImpossible, NoCapacity, NoWorkers, RoostError, ServerStopping
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect, Effect, ResultEffect
from roost.scheduler.inputs import Reported, SchedulerInput, Stopping
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler_driver.observers import Observer
from roost.scheduler_driver.shell import DeciderShell

CATALOGUE = (CatalogueModel("sim-a", "simulated", 1), CatalogueModel("sim-b", "simulated", 1, load_time_s=4.0))


def request(request_id: str, model: str = "sim-a", *, priority: int = 0, deadline_s: float = 0.0) -> PlacementRequest:
    return PlacementRequest(request_id, model, priority=priority, deadline_s=deadline_s, may_queue=True)


class RecordingObserver(Observer):
    """The observed events, in order."""

    def __init__(self) -> None:
        self.all: list[str] = []
        self.timer_fires = 0

    def record_event(self, event: SchedulerInput, now: float, effects: Sequence[Effect]) -> None:
        self.all += [type(event).__name__, *(each.ticket.request.request_id for each in effects if isinstance(each, ResultEffect))]

    def record_request(self, request: PlacementRequest, now: float, outcome: Decision | Ticket | RoostError, elapsed_s: float) -> None:
        self.all.append(f"{request.request_id}: {type(outcome).__name__}")

    def record_timer(self, now: float, effects: Sequence[Effect]) -> None:
        self.timer_fires += 1

    def record_cancel(self, ticket: Ticket, now: float) -> None:
        self.all.append(f"{ticket.request.request_id} gave up")


class World:
    """A driver over a cluster of 1 worker, which drains until `open` is called."""

    def __init__(self, *, capacity: int = 10, policy: str = "weighted-score", longest_wait_s: float = 30.0) -> None:
        config = SchedulerConfig("d", policy, can_send_commands=True, capacity=capacity, longest_wait_s=longest_wait_s)
        self.observer = RecordingObserver()
        self.loads: list[CommandEffect] = []
        self.now = 100.0
        decider = Decider(ClusterView(catalogue=CATALOGUE), config, rng=random.Random(1))
        self.shell = DeciderShell(decider, clock=lambda: self.now, observers=[self.observer], load=self.loads.append)
        self.report(is_draining=True)

    def report(self, node_id: str = "worker-1", *, can_load: tuple[str, ...] = ("sim-a", "sim-b"), **fields: object) -> None:
        ready = {"sim-a": ModelStatus("sim-a", ModelPhase.READY, 1)} if "sim-a" in can_load else {}
        state = WorkerState(
            node_id,
            **{"models": ready, "catalogue": tuple(model for model in CATALOGUE if model.name in can_load)} | fields,  # type: ignore[arg-type]
        )
        self.shell.handle_event(Reported(state, is_streamed=False))

    async def schedule(self, *requests: PlacementRequest) -> list[asyncio.Task[Decision]]:
        """Submit requests, all of which queue."""
        tickets = [self.shell.schedule(one) for one in requests]
        assert all(isinstance(ticket, Ticket) for ticket in tickets)
        tasks = [asyncio.create_task(self.shell.wait_for_decision(ticket)) for ticket in tickets if isinstance(ticket, Ticket)]
        await asyncio.sleep(0)  # each task runs up to its wait
        return tasks

    @property
    def waiting(self) -> int:
        return self.shell.decider.dispatcher.count


async def test_the_highest_priority_is_assigned_first() -> None:
    world = World()
    tasks = await world.schedule(request("low"), request("high", priority=9), request("middle", priority=5))
    world.report()
    assert [(await task).request_id for task in tasks] == ["low", "high", "middle"]
    assert world.observer.all[-4:] == ["Reported", "high", "middle", "low"]
    assert world.waiting == 0


async def test_requests_that_the_worker_cannot_take_stay_queued() -> None:
    world = World()
    tasks = await world.schedule(request("stays", "sim-b"), request("goes"))
    world.report(can_load=("sim-a",))
    assert (await tasks[1]).request_id == "goes"
    assert world.waiting == 1
    tasks[0].cancel()


async def test_a_rejection_reaches_the_waiting_caller() -> None:
    world = World()
    [task] = await world.schedule(request("r", "sim-b", deadline_s=0.5))
    world.now += 0.1
    world.report()
    with pytest.raises(DeadlineImpossible):
        await task


async def test_a_request_expires_at_its_deadline_and_leaves_no_state() -> None:
    world = World()
    [task] = await world.schedule(request("r", deadline_s=0.01))
    world.now += 0.011
    with pytest.raises(NoWorkers, match=r"within 0\.01 s"):
        await task
    assert world.waiting == 0


async def test_no_request_waits_longer_than_the_configured_maximum() -> None:
    world = World(longest_wait_s=0.02)
    [task] = await world.schedule(request("r", deadline_s=9.0))
    world.now += 0.021
    with pytest.raises(NoWorkers, match=r"within 0\.02 s"):
        await task


async def test_the_time_waited_counts_against_the_deadline_of_the_decision() -> None:
    world = World()
    tasks = await world.schedule(request("short", "sim-b", deadline_s=5.0), request("long", "sim-b", deadline_s=20.0), request("unbounded"))
    world.now += 4.5
    world.report()
    with pytest.raises(DeadlineImpossible):
        await tasks[0]
    assert [(await task).request_id for task in tasks[1:]] == ["long", "unbounded"]


async def test_a_cancelled_caller_frees_its_queue_position() -> None:
    world = World()
    [task] = await world.schedule(request("r"))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert world.waiting == 0
    assert world.observer.all[-1] == "r gave up"


async def test_a_caller_that_got_its_decision_cancels_nothing() -> None:
    world = World()
    [task] = await world.schedule(request("r"))
    world.report()
    await task
    assert world.observer.all[1:] == ["r: Ticket", "Reported", "r"]


async def test_a_full_queue_rejects_requests() -> None:
    world = World(capacity=1)
    [task] = await world.schedule(request("first"))
    with pytest.raises(NoCapacity):
        world.shell.schedule(request("second"))
    assert world.observer.all[-1] == "second: NoCapacity"
    task.cancel()


async def test_shutdown_rejects_queued_requests_and_new_ones_that_would_queue() -> None:
    world = World()
    [task] = await world.schedule(request("r"))
    world.shell.handle_event(Stopping("the coordinator"))
    with pytest.raises(ServerStopping, match="the coordinator is stopping"):
        await task
    with pytest.raises(ServerStopping):
        world.shell.schedule(request("late"))


async def test_the_schedulers_timer_fires_without_other_events() -> None:
    world = World(policy="expected-wait")
    busy = {"sim-a": ModelStatus("sim-a", ModelPhase.READY, 1, in_flight=1)}
    world.report(models=busy, busy_slots=1, queue_depth=1, timings={"sim-a": ModelTiming(0.3, 1.0)}, epoch=1, sequence=1)
    [task] = await world.schedule(request("r"))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while world.observer.timer_fires < 2:
            world.now += 0.1
            await asyncio.sleep(0.001)
    task.cancel()


async def test_a_planned_load_is_started() -> None:
    world = World(policy="expected-wait")
    timings = {"sim-a": ModelTiming(1.0, 2.0)}
    busy = {"sim-a": ModelStatus("sim-a", ModelPhase.READY, 1, in_flight=1, queued=20)}
    world.report(models=busy, busy_slots=1, queue_depth=20, timings=timings, epoch=1, sequence=1, memory_capacity_bytes=9)
    world.report("worker-2", models={}, timings=timings, epoch=1, sequence=1, memory_capacity_bytes=9)
    [task] = await world.schedule(request("r"))
    assert [load[:2] for load in world.loads] == [("worker-2", "sim-a")]
    task.cancel()


async def test_watchers_receive_decisions_and_changes() -> None:
    world = World()
    version = world.shell.view.version
    watching = asyncio.create_task(world.shell.changes.until(lambda: world.shell.view.version != version))
    await asyncio.sleep(0)
    world.report()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await watching


async def test_a_replica_triggered_by_a_decision_is_commanded_without_waiting_for_the_next_report() -> None:
    world = World(policy="expected-wait")
    world.report(slots=1, busy_slots=1, timings={"sim-a": ModelTiming(1.0, 2.0)})
    world.report("worker-2", models={})
    assert isinstance(world.shell.schedule(PlacementRequest("r", "sim-a")), Decision)
    assert [(load.node_id, load.model) for load in world.loads] == [("worker-2", "sim-a")]


async def test_the_load_for_a_rejected_requests_retry_is_commanded_without_waiting_for_the_next_report() -> None:
    world = World(policy="expected-wait")
    world.report(memory_capacity_bytes=9)
    with pytest.raises(DeadlineImpossible):
        world.shell.schedule(request("r", "sim-b", deadline_s=0.5))
    assert [(load.node_id, load.model) for load in world.loads] == [("worker-1", "sim-b")]


async def test_a_rejection_that_its_caller_left_before_reading_is_not_logged() -> None:
    world, logged = World(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
    ticket = world.shell.schedule(request("r"))
    world.shell.reject_queued(ServerStopping("the coordinator"))
    world.shell.release_ticket(ticket)
    assert logged == []
