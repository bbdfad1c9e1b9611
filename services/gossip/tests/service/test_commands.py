"""Operator commands in a gossip cluster: through any sidecar, on any worker."""

import asyncio
from collections.abc import Awaitable, Mapping
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from grpc import aio
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

from roost.client import RoostClient
from roost.cluster.errors import RoostError, UnknownRequest, WorkerUnreachable
from roost.gossip import remote_outcomes
from roost.gossip.command_routing import OtherSidecars, SidecarCommandRouter
from roost.gossip.wire.record_format import sidecar_of
from roost.infra.errors import from_rpc_error
from roost.infra.process.startup import CannotStart
from roost.infra.tls import TlsFiles
from roost.scheduler_driver.admin.commands import Drain
from roost.scheduler_driver.admin.streams import command_ids
from roost.v1 import coordinator_pb2, gossip_pb2, messages_pb2, scheduler_pb2

from .sidecars import Member, cluster, liveness, ready_on, running

Code = grpc.StatusCode


class FixedDirectory:
    def keys_of(self, name: str) -> Mapping[str, bytes]:
        return {}


async def load(member: Member, model: str = "sim-a", **fields: object) -> list[tuple[str, bool]]:
    request = coordinator_pb2.LoadModelRequest(model=model, **fields)  # type: ignore[arg-type]
    answer = await member.coordinator.LoadModel(request, timeout=HANG_TIMEOUT_S)
    return [(outcome.worker_id, outcome.unchanged) for outcome in answer.outcomes]


async def unload(member: Member, model: str = "sim-a", worker_id: str = "", *, when_free: bool = False) -> list[tuple[str, bool]]:
    request = coordinator_pb2.UnloadModelRequest(model=model, worker_id=worker_id, when_free=when_free)
    answer = await member.coordinator.UnloadModel(request, timeout=HANG_TIMEOUT_S)
    return [(outcome.worker_id, outcome.unchanged) for outcome in answer.outcomes]


async def unpin(member: Member, model: str = "sim-a") -> list[tuple[str, bool]]:
    answer = await member.coordinator.UnpinModel(coordinator_pb2.UnpinModelRequest(model=model), timeout=HANG_TIMEOUT_S)
    return [(outcome.worker_id, outcome.unchanged) for outcome in answer.outcomes]


async def drain(member: Member, worker_id: str, *, resume: bool = False) -> int:
    request = coordinator_pb2.DrainWorkerRequest(worker_id=worker_id, resume=resume)
    return (await member.coordinator.DrainWorker(request, timeout=HANG_TIMEOUT_S)).unfinished


async def rejected(call: Awaitable[object]) -> tuple[Code, RoostError]:
    with pytest.raises(aio.AioRpcError) as caught:
        await call
    return caught.value.code(), from_rpc_error(caught.value)


@pytest.mark.parametrize("via", [0, 1, 2])
async def test_a_worker_loads_unloads_and_drains_through_any_sidecar(via: int) -> None:
    async with cluster(3) as members, members[0].worker() as worker, asyncio.TaskGroup() as tasks:
        member = members[via]
        await member.await_live("worker-1")

        loading = tasks.create_task(load(member, worker_id="worker-1"))
        command = await worker.complete_command()
        assert (command.load_model.model, command.load_model.pin) == ("sim-a", False)
        assert await loading == [("worker-1", False)]

        draining = tasks.create_task(drain(member, "worker-1"))
        assert not (await worker.complete_command(unfinished=7)).drain.resume
        assert await draining == 7
        resuming = tasks.create_task(drain(member, "worker-1", resume=True))
        assert (await worker.complete_command(unfinished=7)).drain.resume
        assert await resuming == 7

        await worker.report(ready=["sim-a"])
        await member.await_state(lambda state: ready_on(state, "sim-a") == ["worker-1"])
        unloading = tasks.create_task(unload(member, worker_id="worker-1"))
        assert (await worker.complete_command()).unload_model.model == "sim-a"
        assert await unloading == [("worker-1", False)]


@pytest.mark.parametrize("via", [0, 1])
async def test_a_caller_that_disconnects_cancels_its_load_through_any_sidecar(via: int) -> None:
    async with cluster(2) as members, members[0].worker() as worker:
        await members[via].await_live("worker-1")
        request = coordinator_pb2.LoadModelRequest(model="sim-a", worker_id="worker-1")
        call = members[via].coordinator.LoadModel(request, timeout=HANG_TIMEOUT_S)
        loading = asyncio.ensure_future(call)
        command = await worker.command()
        call.cancel()
        assert (await worker.command()).cancel.command_id == command.command_id
        await asyncio.wait({loading})


@pytest.mark.parametrize("via", [0, 1])
async def test_unpinning_and_unloading_when_free_work_through_any_sidecar(via: int) -> None:
    async with cluster(2) as members, members[0].worker(pinned=["sim-a"]) as worker, asyncio.TaskGroup() as tasks:
        member = members[via]
        await member.await_state(lambda state: ready_on(state, "sim-a") == ["worker-1"])
        unpinning = tasks.create_task(unpin(member))
        assert (await worker.complete_command()).unpin_model.model == "sim-a"
        assert await unpinning == [("worker-1", False)]
        await worker.report(ready=["sim-a"])
        await member.await_state(lambda state: ready_on(state, "sim-a") == ["worker-1"])
        unloading = tasks.create_task(unload(member, when_free=True))
        assert (await worker.complete_command()).unload_model.when_free
        assert await unloading == [("worker-1", False)]


async def test_replicas_load_on_local_and_remote_workers_and_are_visible_immediately() -> None:
    async with (
        cluster(3) as members,
        members[0].worker() as first,
        members[1].worker() as second,
        members[2].worker(queue_depth=9),
        asyncio.TaskGroup() as tasks,
    ):
        await members[0].await_state(lambda state: any(view.report.queue_depth == 9 for view in state.workers) and len(state.workers) == 3)
        loading = tasks.create_task(load(members[0], replicas=2))
        await asyncio.gather(first.complete_command(), second.complete_command())
        assert await loading == [("worker-1", False), ("worker-2", False)]
        assert ready_on(await members[0].state(), "sim-a") == ["worker-1", "worker-2"]  # visible without waiting
        unloading = tasks.create_task(unload(members[0]))
        await asyncio.gather(first.complete_command(), second.complete_command())
        assert await unloading == [("worker-1", False), ("worker-2", False)]
        assert ready_on(await members[0].state(), "sim-a") == []


async def test_a_workers_rejection_is_passed_on_by_both_sidecars() -> None:
    async with cluster(2) as (one, other), other.worker() as worker, asyncio.TaskGroup() as tasks:
        await one.await_live("worker-2")
        loading = tasks.create_task(rejected(load(one, worker_id="worker-2", pin=True)))
        command = await worker.command()
        assert (command.load_model.model, command.load_model.pin) == ("sim-a", True)
        await worker.answer(command, code=9, message="sim-a could not be loaded: bad magic", reason="MODEL_LOAD_FAILED")
        code, rejection = await loading
        assert (code, rejection.reason) == (Code.FAILED_PRECONDITION, "COMMAND_FAILED")
        assert str(rejection) == "worker-2: sim-a could not be loaded: bad magic"


async def test_a_sidecar_that_cannot_be_reached_is_named() -> None:
    async with cluster(1) as (one,), running("worker-2", one, grpc_advertise="127.0.0.1:9") as other, other.worker():
        await one.await_live("worker-2")
        code, rejection = await rejected(load(one, worker_id="worker-2"))
        assert (code, rejection.reason) == (Code.UNAVAILABLE, "WORKER_UNREACHABLE")
        assert all(value in str(rejection) for value in ("worker-2", "127.0.0.1:9"))


async def test_sidecars_call_each_other_at_their_internal_and_not_their_client_addresses() -> None:
    port = free_port()
    inside = {"grpc_port": port, "grpc_advertise": "127.0.0.1:9", "grpc_peer_address": f"127.0.0.1:{port}"}
    async with cluster(1) as (one,), running("worker-2", one, **inside) as other, other.worker() as worker, asyncio.TaskGroup() as tasks:
        await one.await_live("worker-2")
        loading = tasks.create_task(load(one, worker_id="worker-2"))
        await worker.complete_command()
        assert await loading == [("worker-2", False)]


async def test_a_worker_that_has_left_its_sidecar_is_unreachable_from_any() -> None:
    async with cluster(2) as (one, other), other.worker() as worker:
        await one.await_live("worker-2")
        worker.break_stream()
        for member in (one, other):
            await member.await_state(lambda state: liveness(state, "worker-2") == "suspect")
            code, rejection = await rejected(drain(member, "worker-2"))
            assert (code, rejection.reason) == (Code.UNAVAILABLE, "WORKER_UNREACHABLE")
            assert "not connected" in str(rejection)


async def test_an_unresponsive_worker_is_unreachable_after_the_timeout() -> None:
    async with cluster(2, command_timeout_s=0.2) as (one, other), other.worker():
        await one.await_live("worker-2")
        code, rejection = await rejected(one.coordinator.LoadModel(coordinator_pb2.LoadModelRequest(model="sim-a", worker_id="worker-2")))
        assert (code, rejection.reason) == (Code.UNAVAILABLE, "WORKER_UNREACHABLE")
        assert "load_model" in str(rejection)


async def test_a_command_for_another_worker_is_not_passed_on() -> None:
    async with cluster(2) as (one, other), other.worker():
        await one.await_live("worker-2")
        command = coordinator_pb2.Command(command_id="c", drain=coordinator_pb2.DrainCommand())
        request = gossip_pb2.CommandWorkerRequest(worker_id="worker-2", command=command)
        code, rejection = await rejected(one.gossip.CommandWorker(request, timeout=HANG_TIMEOUT_S))
        assert (code, rejection.reason) == (Code.INVALID_ARGUMENT, "INVALID_FIELD")
        assert "must be worker-1, the worker of this sidecar (got worker-2)" in str(rejection)


async def test_a_decision_is_explained_with_what_the_worker_has_reported_to_another_sidecar(monkeypatch) -> None:
    monkeypatch.setattr(remote_outcomes, "TIMEOUT_S", HANG_TIMEOUT_S)
    async with cluster(2) as (one, other), other.worker() as worker:
        await one.await_live("worker-2")
        decision = await one.schedule(request_id="r")
        use = messages_pb2.PromptCacheUse(
            prompt_tokens=900, cached_tokens=20, miss=messages_pb2.PromptCacheMiss(reason="changed", tokens=800)
        )
        outcome = {"decision_id": decision.decision_id, "cache_result": messages_pb2.CACHE_RESULT_COLD_START}
        await worker.report(ready=["sim-a"], outcomes=[outcome, outcome | {"prompt_cache": use}])
        await other.await_state(lambda state: bool(ready_on(state, "sim-a")))
        explained = await one.scheduler.ExplainDecision(scheduler_pb2.ExplainDecisionRequest(request_id="r"), timeout=HANG_TIMEOUT_S)
        assert [(each.outcome, each.prompt_cache) for each in explained.records] == [(outcome["cache_result"], use)]
        listed = await one.scheduler.ExplainDecision(scheduler_pb2.ExplainDecisionRequest(), timeout=HANG_TIMEOUT_S)
        assert [each.outcome for each in listed.records] == [outcome["cache_result"]]


async def test_a_decision_is_found_through_a_sidecar_that_did_not_make_it() -> None:
    async with cluster(3) as (one, other, third), other.worker(), RoostClient(f"127.0.0.1:{third.running.grpc_port}") as client:
        await one.await_live("worker-2")
        await third.await_members(**dict.fromkeys(("worker-1", "worker-2", "worker-3"), "alive"))
        await one.schedule(request_id="r")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not await client.explain():  # noqa: ASYNC110  # the sidecar's address is gossiped after its membership
                await asyncio.sleep(0.05)
        assert [each.request_id for each in await client.explain("r")] == ["r"]
        await other.stop()
        with pytest.raises(UnknownRequest):
            await client.explain("never sent")


async def test_an_empty_command_is_rejected() -> None:
    async with running("worker-1") as member, member.worker():
        request = gossip_pb2.CommandWorkerRequest(worker_id="worker-1", command=coordinator_pb2.Command(command_id="c"))
        code, rejection = await rejected(member.gossip.CommandWorker(request, timeout=HANG_TIMEOUT_S))
        assert (code, rejection.reason) == (Code.INVALID_ARGUMENT, "INVALID_FIELD")


@pytest.mark.parametrize(
    ("fields", "code", "reason"),
    [
        ({"replicas": 2, "worker_id": "worker-1"}, Code.UNAVAILABLE, "NO_WORKERS"),
        ({"model": "sim-aa"}, Code.NOT_FOUND, "UNKNOWN_MODEL"),
        ({"worker_id": "worker-9"}, Code.NOT_FOUND, "UNKNOWN_WORKER"),
        ({"replicas": 3}, Code.UNAVAILABLE, "NO_WORKERS"),
    ],
)
async def test_an_unsatisfiable_command_is_rejected_as_by_a_coordinator(fields: dict[str, object], code: Code, reason: str) -> None:
    async with running("worker-1") as member, member.worker(models=["sim-a"]):
        answer, rejection = await rejected(load(member, **{"model": "sim-a", **fields}))  # type: ignore[arg-type]
        assert (answer, rejection.reason) == (code, reason)


async def test_coordinator_only_worker_calls_are_rejected_with_the_fix() -> None:
    async with running("worker-1") as member:
        code, rejection = await rejected(member.coordinator.ReportLoad(coordinator_pb2.ReportLoadRequest(), timeout=HANG_TIMEOUT_S))
        assert (code, rejection.reason) == (Code.UNIMPLEMENTED, "NOT_SERVED_HERE")
        assert "--sidecar HOST:PORT" in str(rejection)
        call = member.coordinator.Connect(timeout=HANG_TIMEOUT_S)
        code, rejection = await rejected(call.read())
        assert (code, rejection.reason) == (Code.UNIMPLEMENTED, "NOT_SERVED_HERE")


async def test_a_drained_worker_gets_nothing_new_from_the_sidecar_that_took_the_command() -> None:
    async with cluster(2) as (one, other), other.worker(ready=["sim-a"]) as worker, asyncio.TaskGroup() as tasks:
        await one.await_live("worker-2")
        draining = tasks.create_task(drain(one, "worker-2"))
        await worker.complete_command()
        await draining
        with pytest.raises(aio.AioRpcError) as caught:
            await one.scheduler.Schedule(scheduler_pb2.ScheduleRequest(model_required="sim-a"), timeout=HANG_TIMEOUT_S)
        assert from_rpc_error(caught.value).reason == "NO_WORKERS"


@NEEDS_OPENSSL
async def test_tls_sidecars_call_each_other_over_tls(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    files = {
        "tls_certificate": tmp_path / "server.pem",
        "tls_key": tmp_path / "server.key",
        "peer_tls_authority": tmp_path / "authority.pem",
    }
    async with cluster(2, **files) as (one, other), other.worker() as worker, asyncio.TaskGroup() as tasks:
        await one.await_live("worker-2")
        loading = tasks.create_task(load(one, worker_id="worker-2"))
        await worker.complete_command()
        assert await loading == [("worker-2", False)]


@NEEDS_OPENSSL
async def test_a_sidecar_whose_certificate_is_not_trusted_is_named(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    files = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key"}
    async with cluster(1) as (one,), running("worker-2", one, **files):
        await one.await_members(worker_2="alive")
        await one.await_state(lambda _: bool(sidecar_of(one.running.driver.node.keys_of("worker-2")).grpc_address))
        own, others = one.running.worker, OtherSidecars(one.running.driver.node, None)
        with pytest.raises(WorkerUnreachable, match=r"127\.0\.0\.1:\d+"):
            await SidecarCommandRouter(own, others, one.running.events, ids=command_ids("t")).command("worker-2", Drain(), 5.0)


async def test_an_unreadable_peer_tls_file_is_reported_at_startup(tmp_path: Path) -> None:
    with pytest.raises(CannotStart, match="no-such"):
        OtherSidecars(FixedDirectory(), TlsFiles(authority=tmp_path / "no-such.pem"))


async def test_a_request_queued_on_a_worker_is_rerouted_when_another_replica_is_free() -> None:
    async with cluster(2) as (first, second), second.worker(ready=["sim-a"]), first.worker(ready=["sim-a"]) as busy:
        await first.await_state(lambda state: len(ready_on(state, "sim-a")) == 2)
        await busy.report(ready=["sim-a"], queued=2, busy_slots=4, queue_depth=2)
        command = await busy.command()
        assert (command.hand_on.model, command.hand_on.requests) == ("sim-a", 2)
