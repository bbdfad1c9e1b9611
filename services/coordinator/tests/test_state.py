"""The coordinator's cluster state, as a snapshot and as a watch."""

import asyncio

import grpc
import pytest
from coordinator_peers import liveness, refusal, report, running_cluster
from hang_timeout import HANG_TIMEOUT_S

from roost.v1 import coordinator_pb2, messages_pb2, scheduler_pb2


async def test_the_totals_count_live_workers_and_all_decisions() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("one", ready=["sim-a"], queue_depth=1, gpu_utilization=0.5),
        cluster.worker("two", queue_depth=2, gpu_utilization=0.25) as two,
        cluster.worker("three", queue_depth=100, gpu_utilization=1.0) as three,
    ):
        three.break_stream()
        await cluster.await_liveness("three", "SUSPECT")
        hit, cold = await cluster.schedule("sim-a"), await cluster.schedule("sim-b")
        outcome = messages_pb2.DecisionOutcome(decision_id=cold.decision_id, cache_result=messages_pb2.CACHE_RESULT_JOIN)
        await two.report(queue_depth=2, gpu_utilization=0.25, outcomes=[outcome])
        state = await cluster.await_state(lambda state: state.joins == 1)
        assert hit.action == scheduler_pb2.ACTION_SERVE
        assert (state.total_requests, state.cache_hits, state.cold_starts, state.joins) == (2, 1, 0, 1)
        assert state.cache_hit_rate == 0.5
        assert (state.active_workers, state.total_queue_depth, state.average_gpu_utilization) == (2, 3, 0.375)
        assert [worker.report.node_id for worker in state.workers] == ["one", "three", "two"]
        assert (state.plane, state.policy) == (scheduler_pb2.PLANE_CENTRAL, "expected-wait")
        [known] = [model for model in state.models if model.model.name == "sim-a"]
        assert list(known.ready_on) == ["one"]


async def test_a_caller_can_request_only_parts_of_the_state() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("a", ready=["sim-a"]),
        cluster.worker("b"),
        cluster.worker("c", ready=["sim-a"]),
    ):

        async def query_state(**wanted: str | int) -> tuple[list[str], bool, list[str]]:
            state = await cluster.scheduler.GetClusterState(scheduler_pb2.GetClusterStateRequest(**wanted))  # type: ignore[arg-type]
            assert state.active_workers == 3  # totals are of the whole
            return [worker.report.node_id for worker in state.workers], state.has_more_workers, [model.model.name for model in state.models]

        every_model = (await query_state())[2]
        assert await query_state(max_workers=2) == (["a", "b"], True, every_model)
        assert await query_state(max_workers=2, after_worker="b") == (["c"], False, every_model)
        assert await query_state(model="sim-a") == (["a", "c"], False, ["sim-a"])
        assert await query_state(models_only=True) == ([], False, every_model)
        assert await query_state(worker="b") == (["b"], False, [])
        assert await query_state(worker="nobody") == ([], False, [])
        with pytest.raises(grpc.aio.AioRpcError) as unknown:
            await query_state(model="sim-aa")
        assert unknown.value.code() is grpc.StatusCode.NOT_FOUND


async def test_a_watcher_gets_the_state_at_once_and_again_when_it_has_changed() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1", ready=["sim-a"]) as worker:
        call = cluster.scheduler.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=0.05), timeout=HANG_TIMEOUT_S)
        first = await call.read()
        assert isinstance(first, scheduler_pb2.WatchClusterStateResponse)
        assert liveness(first.state, "worker-1") == "LIVE"
        for depth in (1, 2):
            await worker.report(ready=["sim-a"], queue_depth=depth)
            changed = await call.read()
            assert isinstance(changed, scheduler_pb2.WatchClusterStateResponse)
            assert changed.state.total_queue_depth == depth
        await cluster.schedule()
        decided = await call.read()
        assert isinstance(decided, scheduler_pb2.WatchClusterStateResponse)
        assert (decided.state.total_requests, decided.state.workers[0].reservations) == (1, 1)


async def test_a_watcher_that_does_not_read_misses_states_and_costs_nothing() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker:
        slow = cluster.scheduler.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=0.05), timeout=HANG_TIMEOUT_S)
        await slow.read()
        for depth in range(1, 301):
            await worker.report(queue_depth=depth)
        await cluster.await_state(lambda state: state.total_queue_depth == 300)
        read = 0
        while True:
            response = await slow.read()
            assert isinstance(response, scheduler_pb2.WatchClusterStateResponse)
            read += 1
            if response.state.total_queue_depth == 300:
                break
        assert read < 100


@pytest.mark.parametrize("interval_s", [0.01, 61.0, -1.0, float("nan")])
async def test_a_watch_interval_out_of_bounds_is_rejected(interval_s: float) -> None:
    async with running_cluster() as cluster:
        call = cluster.scheduler.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=interval_s), timeout=HANG_TIMEOUT_S)
        async with refusal() as rejected:
            await call.read()
        assert (rejected[0].code, rejected[0].field) == (grpc.StatusCode.INVALID_ARGUMENT, "interval_s")


async def test_watchers_are_notified_when_the_coordinator_stops() -> None:
    async with running_cluster() as cluster:
        call = cluster.scheduler.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=60), timeout=HANG_TIMEOUT_S)
        await call.read()
        await cluster.stop()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE
        assert "stopping" in (await call.details() or "")


async def test_thousands_of_fast_reports_leave_one_entry_and_scheduling_still_works() -> None:
    async with running_cluster() as cluster:
        gate = asyncio.Semaphore(100)

        async def send_reports(number: int) -> None:
            async with gate:
                one = report(f"simple-{number % 10}", ready=["sim-a"], queue_depth=number)
                await cluster.coordinator.ReportLoad(coordinator_pb2.ReportLoadRequest(report=one), timeout=HANG_TIMEOUT_S)

        async with asyncio.TaskGroup() as tasks:
            for number in range(2_000):
                tasks.create_task(send_reports(number))
        state = await cluster.state()
        assert len(state.workers) == 10
        assert (await cluster.schedule()).worker_id.startswith("simple-")
