"""Operator commands, on a real server with workers that respond."""

import asyncio
import contextlib
import re
from collections.abc import Coroutine, Sequence

import grpc
import pytest
from coordinator_peers import Cluster, Rejection, catalogue, refusal, report, running_cluster
from hang_timeout import HANG_TIMEOUT_S

from roost.v1 import coordinator_pb2

Code = grpc.StatusCode


async def load(
    cluster: Cluster, model: str = "sim-a", timeout: float = HANG_TIMEOUT_S, **fields: object
) -> coordinator_pb2.LoadModelResponse:
    request = coordinator_pb2.LoadModelRequest(model=model, **fields)  # type: ignore[arg-type]
    return await cluster.coordinator.LoadModel(request, timeout=timeout)


async def rejected(call: Coroutine[None, None, object]) -> Rejection:
    async with refusal() as caught:
        await call
    return caught[0]


def outcome_fields(
    response: coordinator_pb2.LoadModelResponse | coordinator_pb2.UnloadModelResponse | coordinator_pb2.UnpinModelResponse,
) -> list[tuple[str, bool]]:
    return [(outcome.worker_id, outcome.unchanged) for outcome in response.outcomes]


async def test_a_load_returns_when_the_model_is_ready() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(load(cluster, pin=True))
        command = await worker.complete_command()
        assert (command.load_model.model, command.load_model.pin) == ("sim-a", True)
        [outcome] = (await loading).outcomes
        assert (outcome.worker_id, outcome.unchanged, outcome.elapsed_s) == ("worker-1", False, 0.25)
        assert (await cluster.schedule()).reason


async def test_existing_replicas_count_and_the_least_loaded_other_workers_load_the_rest() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("has-it", ready=["sim-a"], queue_depth=9),
        cluster.worker("busy", queue_depth=5),
        cluster.worker("idle") as idle,
        asyncio.TaskGroup() as tasks,
    ):
        loading = tasks.create_task(load(cluster, replicas=2))
        await idle.complete_command()
        assert outcome_fields(await loading) == [("has-it", True), ("idle", False)]


async def test_loads_run_at_the_same_time() -> None:
    async with running_cluster() as cluster, cluster.worker("one") as one, cluster.worker("two") as two, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(load(cluster, replicas=2))
        commands = [await one.command(), await two.command()]  # both get their command before either responds
        for worker, command in zip((one, two), commands, strict=True):
            await worker.answer(command)
        assert outcome_fields(await loading) == [("one", False), ("two", False)]


async def test_a_failure_names_the_worker_and_passes_on_its_reason() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(rejected(load(cluster, worker_id="worker-1")))
        await worker.answer(await worker.command(), code=9, message="sim-a could not be loaded: bad magic", reason="MODEL_LOAD_FAILED")
        answer = await loading
        assert (answer.code, answer.reason) == (Code.FAILED_PRECONDITION, "COMMAND_FAILED")
        assert answer.message == "worker-1: sim-a could not be loaded: bad magic"


async def test_a_partial_failure_lists_the_failed_workers_with_reasons_and_the_successful_ones() -> None:
    async with running_cluster() as cluster, cluster.worker("one") as one, cluster.worker("two") as two, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(rejected(load(cluster, replicas=2)))
        await one.answer(await one.command())
        await two.answer(await two.command(), code=8, message="no room: everything is pinned", reason="NO_CAPACITY")
        answer = await loading
        assert answer.code is Code.RESOURCE_EXHAUSTED
        assert answer.message == "two: no room: everything is pinned (done on one)"


async def test_several_failures_name_each_worker_once_and_in_order() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("worker-3", ready=["sim-a"]) as three,
        cluster.worker("worker-1", ready=["sim-a"]) as one,
        cluster.worker("worker-4", ready=["sim-a"]) as four,
        cluster.worker("worker-2", ready=["sim-a"]) as two,
        asyncio.TaskGroup() as tasks,
    ):
        request = coordinator_pb2.UnloadModelRequest(model="sim-a")
        unloading = tasks.create_task(
            rejected(asyncio.wait_for(cluster.coordinator.UnloadModel(request, timeout=HANG_TIMEOUT_S), HANG_TIMEOUT_S))
        )
        for worker in (three, one):
            await worker.answer(await worker.command(), code=9, message="sim-a is in use by 1 request(s)", reason="MODEL_IN_USE")
        await two.answer(await two.command(), code=9, message="sim-a is in use by 7 request(s)", reason="MODEL_IN_USE")
        await four.complete_command()
        answer = await unloading
        assert answer.code is Code.FAILED_PRECONDITION
        assert answer.message == (
            "worker-1, worker-3: sim-a is in use by 1 request(s); worker-2: sim-a is in use by 7 request(s) (done on worker-4)"
        )


async def test_a_caller_that_disconnects_cancels_its_load() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker:
        call = cluster.coordinator.LoadModel(coordinator_pb2.LoadModelRequest(model="sim-a", worker_id="worker-1"), timeout=HANG_TIMEOUT_S)
        loading = asyncio.ensure_future(call)
        command = await worker.command()
        call.cancel()
        assert (await worker.command()).cancel.command_id == command.command_id
        await asyncio.wait({loading})


async def test_an_unload_that_times_out_is_cancelled() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1", ready=["sim-a"]) as worker, asyncio.TaskGroup() as tasks:
        request = coordinator_pb2.UnloadModelRequest(model="sim-a", when_free=True)
        unloading = tasks.create_task(rejected(asyncio.wait_for(cluster.coordinator.UnloadModel(request, timeout=0.3), HANG_TIMEOUT_S)))
        command = await worker.command()
        assert command.unload_model.when_free
        assert (await worker.command()).cancel.command_id == command.command_id
        assert (await unloading).code is Code.DEADLINE_EXCEEDED


@pytest.mark.parametrize("code", [0, 5])
async def test_an_unload_reaches_a_worker_with_gpus_that_may_be_about_to_bring_the_model_back(code: int) -> None:
    pools = [{"name": "host", "capacity_bytes": 10**9}, {"name": "gpu0", "capacity_bytes": 10**9}]
    async with running_cluster() as cluster, cluster.worker("restarted", pools=pools) as worker:
        unloading = cluster.coordinator.UnloadModel(coordinator_pb2.UnloadModelRequest(model="sim-a"), timeout=HANG_TIMEOUT_S)
        command = await worker.command()
        assert command.unload_model.model == "sim-a"
        await worker.answer(command, code=code)
        assert outcome_fields(await unloading) == []


async def test_an_unpin_reaches_the_workers_that_have_the_model_pinned() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("one", pinned=["sim-a"]) as one,
        cluster.worker("two", ready=["sim-a"]),
        asyncio.TaskGroup() as tasks,
    ):
        unpinning = tasks.create_task(_unpin(cluster))
        assert (await one.complete_command()).unpin_model.model == "sim-a"
        assert outcome_fields(await unpinning) == [("one", False), ("two", True)]


async def test_an_unpin_reaches_a_worker_that_cannot_load_the_model_because_it_may_still_hold_a_pin() -> None:
    failing = [{"name": "sim-a", "failed_loads": 1}]
    async with running_cluster() as cluster, cluster.worker("one", failing=failing) as one, asyncio.TaskGroup() as tasks:
        unpinning = tasks.create_task(_unpin(cluster))
        assert (await one.complete_command()).unpin_model.model == "sim-a"
        assert outcome_fields(await unpinning) == [("one", False)]


async def _unpin(cluster: Cluster) -> coordinator_pb2.UnpinModelResponse:
    return await cluster.coordinator.UnpinModel(coordinator_pb2.UnpinModelRequest(model="sim-a"), timeout=HANG_TIMEOUT_S)


async def test_a_worker_that_is_lost_while_it_loads_is_unreachable() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(rejected(load(cluster, worker_id="worker-1")))
        await worker.command()
        worker.break_stream()
        answer = await loading
        assert (answer.code, answer.reason) == (Code.UNAVAILABLE, "WORKER_UNREACHABLE")


async def test_an_unresponsive_worker_is_unreachable_after_the_configured_timeout() -> None:
    async with running_cluster(command_timeout_s=0.1) as cluster, cluster.worker("worker-1"):
        async with refusal() as caught:
            await cluster.coordinator.LoadModel(coordinator_pb2.LoadModelRequest(model="sim-a", worker_id="worker-1"))
        assert caught[0].reason == "WORKER_UNREACHABLE"
        assert "within 0.1 s" in caught[0].message


async def test_the_callers_deadline_takes_precedence_over_the_configured_timeout() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1"):
        answer = await rejected(load(cluster, timeout=0.1, worker_id="worker-1"))
        assert answer.code is Code.DEADLINE_EXCEEDED


@pytest.mark.parametrize(
    ("fields", "code", "reason", "message_part"),
    [
        ({"replicas": 2, "worker_id": "worker-1"}, Code.UNAVAILABLE, "NO_WORKERS", "worker-1"),
        ({"replicas": -1}, Code.INVALID_ARGUMENT, "INVALID_FIELD", "replicas"),
        ({"model": ""}, Code.INVALID_ARGUMENT, "INVALID_FIELD", "model"),
        ({"model": "sim-aa"}, Code.NOT_FOUND, "UNKNOWN_MODEL", "sim-a"),
        ({"worker_id": "worker-2"}, Code.NOT_FOUND, "UNKNOWN_WORKER", "worker-1"),
        ({"worker_id": "simple"}, Code.UNAVAILABLE, "WORKER_UNREACHABLE", "no stream"),
        ({"replicas": 3}, Code.UNAVAILABLE, "NO_WORKERS", "1 more can load it"),
        ({"model": "huge"}, Code.FAILED_PRECONDITION, "MODEL_TOO_LARGE", "1.00 kB"),
    ],
)
async def test_an_unsatisfiable_command_is_rejected_before_anything_is_sent(
    fields: dict[str, object], code: Code, reason: str, message_part: str
) -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker:
        await worker.report(catalogue=catalogue("sim-a", huge=5000))
        await cluster.coordinator.ReportLoad(coordinator_pb2.ReportLoadRequest(report=report("simple")), timeout=HANG_TIMEOUT_S)
        await cluster.await_state(lambda state: any(model.model.size_bytes == 5000 for model in state.models))
        answer = await rejected(load(cluster, **{"model": "sim-a", **fields}))  # type: ignore[arg-type]
        assert (answer.code, answer.reason) == (code, reason)
        assert message_part in answer.message


async def test_an_unload_reaches_every_worker_that_has_the_model() -> None:
    async with (
        running_cluster() as cluster,
        cluster.worker("one", ready=["sim-a"]) as one,
        cluster.worker("two", loading=["sim-a"]) as two,
        cluster.worker("three", ready=["sim-b"]),
        asyncio.TaskGroup() as tasks,
    ):
        request = coordinator_pb2.UnloadModelRequest(model="sim-a")
        unloading = tasks.create_task(asyncio.wait_for(cluster.coordinator.UnloadModel(request, timeout=HANG_TIMEOUT_S), HANG_TIMEOUT_S))
        assert [(await worker.complete_command()).unload_model.model for worker in (one, two)] == ["sim-a", "sim-a"]
        assert outcome_fields(await unloading) == [("one", False), ("two", False)]


async def test_unloading_an_absent_model_changes_nothing() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1"):
        request = coordinator_pb2.UnloadModelRequest(model="sim-a", worker_id="worker-1")
        assert outcome_fields(await cluster.coordinator.UnloadModel(request, timeout=HANG_TIMEOUT_S)) == [("worker-1", True)]


@pytest.mark.parametrize("has_others", [True, False])
async def test_a_grace_period_is_passed_on_unless_no_other_worker_takes_requests(has_others: bool) -> None:  # noqa: FBT001  # a parameter
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker, contextlib.AsyncExitStack() as others:
        if has_others:
            await others.enter_async_context(cluster.worker("worker-2"))
        async with asyncio.TaskGroup() as tasks:
            request = coordinator_pb2.DrainWorkerRequest(worker_id="worker-1", grace_s=2.5)
            draining = tasks.create_task(asyncio.wait_for(cluster.coordinator.DrainWorker(request, timeout=HANG_TIMEOUT_S), HANG_TIMEOUT_S))
            command = await worker.complete_command()
            assert (command.drain.HasField("grace_s"), command.drain.grace_s) == (has_others, 2.5 * has_others)
            await draining


async def test_an_invalid_grace_period_is_rejected_by_name() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1"):
        request = coordinator_pb2.DrainWorkerRequest(worker_id="worker-1", grace_s=-1.0)
        refusal = await rejected(asyncio.wait_for(cluster.coordinator.DrainWorker(request, timeout=HANG_TIMEOUT_S), HANG_TIMEOUT_S))
        assert refusal.reason == "INVALID_FIELD"
        assert "grace_s" in refusal.message


async def test_a_drained_worker_gets_nothing_new_and_a_resumed_one_does() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1", ready=["sim-a"], busy_slots=1, queue_depth=2) as worker:
        for is_resume in (False, True):
            async with asyncio.TaskGroup() as tasks:
                request = coordinator_pb2.DrainWorkerRequest(worker_id="worker-1", resume=is_resume)
                draining = tasks.create_task(
                    asyncio.wait_for(cluster.coordinator.DrainWorker(request, timeout=HANG_TIMEOUT_S), HANG_TIMEOUT_S)
                )
                command = await worker.command()
                assert command.drain.resume is is_resume
                await worker.report(ready=["sim-a"], busy_slots=1, queue_depth=2, draining=not is_resume)
                await worker.answer(command)
                assert (await draining).unfinished == 3
            if not is_resume:
                assert (await rejected(cluster.schedule())).reason == "NO_WORKERS"
        assert (await cluster.schedule()).worker_id == "worker-1"


async def test_a_draining_workers_streams_migrate_immediately_if_others_have_slots() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-2", ready=["sim-a"]), cluster.worker("worker-1") as worker:
        await worker.report(ready=["sim-a"], in_flight=2, busy_slots=2, draining=True)
        command = await asyncio.wait_for(worker.complete_command(), HANG_TIMEOUT_S)
        assert (command.unload_model.model, command.unload_model.hand_over) == ("sim-a", True)


async def planned(cluster: Cluster, *, carry_out: bool = False, plans: Sequence[str] = ("drain",)) -> list[coordinator_pb2.PlannedStep]:
    """Wait until the plan proposes an action."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not (answer := await cluster.coordinator.Plan(coordinator_pb2.PlanRequest(plans=plans, carry_out=carry_out))).steps:
            pass
    return list(answer.steps)


async def test_disabled_plans_explain_their_proposals_and_apply_them_on_request() -> None:
    async with (
        running_cluster(plans="") as cluster,
        cluster.worker("worker-2", ready=["sim-a"]),
        cluster.worker("worker-1") as worker,
        asyncio.TaskGroup() as tasks,
    ):
        await worker.report(ready=["sim-a"], in_flight=2, busy_slots=2, draining=True)
        [step] = await planned(cluster)
        assert (step.plan, step.worker_id, step.model, step.action) == ("drain", "worker-1", "sim-a", coordinator_pb2.PLANNED_ACTION_MOVE)
        assert re.search(r"worker-1\b.* 4 .* 2 ", step.reason)
        assert not step.automatic
        assert not step.HasField("outcome")
        doing = tasks.create_task(planned(cluster, carry_out=True))
        assert (await worker.complete_command()).unload_model.hand_over
        [done] = await doing
        assert (done.outcome.worker_id, done.outcome.elapsed_s, done.failure) == ("worker-1", 0.25, "")
        [again] = await planned(cluster, carry_out=True)  # no report shows the load yet
        assert "5 s" in again.failure


async def test_a_forecast_covers_previously_used_models() -> None:
    async with running_cluster() as cluster, cluster.worker("worker-1") as worker, asyncio.timeout(HANG_TIMEOUT_S):
        await worker.report(ready=["sim-a", "sim-b"], in_flight=2, busy_slots=2)
        while not (answer := await cluster.coordinator.Forecast(coordinator_pb2.ForecastRequest())).models:
            pass
    assert {(each.model, each.copies_held, each.copies_wanted, each.HasField("held_for_s")) for each in answer.models} == {
        ("sim-a", 1, 1, False),
        ("sim-b", 1, 1, False),
    }


async def test_an_unknown_plan_is_rejected_with_the_valid_names() -> None:
    async with running_cluster() as cluster:
        refusal = await rejected(planned(cluster, plans=["tidy-up"]))
        assert (refusal.code, refusal.field) == (Code.INVALID_ARGUMENT, "plans")
        assert "defragment" in refusal.message
