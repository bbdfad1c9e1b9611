"""An unauthenticated plaintext caller on another machine may schedule and read state, but not report or operate."""

import secrets
from pathlib import Path

import pytest
from grpc import aio
from hang_timeout import HANG_TIMEOUT_S

from roost.gossip.keys import read_key_file
from roost.infra.errors import from_rpc_error
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, gossip_pb2, gossip_pb2_grpc, messages_pb2, scheduler_pb2, scheduler_pb2_grpc

from .networks import network
from .processes import Cluster
from .test_security import key_file

pytestmark = pytest.mark.slow


async def rejections(stub: object, **calls: object) -> dict[str, str]:
    """Map each method to its rejection reason, or to an empty string if it succeeded."""
    found = {}
    for method, request in calls.items():
        try:
            await getattr(stub, method)(request, timeout=HANG_TIMEOUT_S)
            found[method] = ""
        except aio.AioRpcError as error:
            found[method] = from_rpc_error(error).reason
    return found


async def test_a_remote_anonymous_caller_cannot_take_over_a_sidecars_keys_or_workers(tmp_path: Path) -> None:
    key = secrets.token_bytes(32)
    path = key_file(tmp_path, key)
    with network(1) as wires:
        made = Cluster(tmp_path, wires.place)
        try:
            await made.start("worker-1", extra=("--no-insecure", "--no-owner-only", "--key-file", str(path)))
            async with aio.insecure_channel(made.grpc["worker-1"]) as channel:
                gossip = gossip_pb2_grpc.GossipStub(channel)
                taken = await rejections(
                    gossip,
                    ListKeys=gossip_pb2.ListKeysRequest(),
                    InstallKey=gossip_pb2.InstallKeyRequest(key=secrets.token_bytes(32)),
                    UseKey=gossip_pb2.UseKeyRequest(key_id="00000000"),
                    RemoveKey=gossip_pb2.RemoveKeyRequest(key_id="00000000"),
                    Join=gossip_pb2.JoinRequest(),
                    Leave=gossip_pb2.LeaveRequest(),
                    CommandWorker=gossip_pb2.CommandWorkerRequest(),
                )
                assert set(taken.values()) == {"NOT_ALLOWED"}, taken
                assert [member.node_id for member in (await gossip.GetMembers(gossip_pb2.GetMembersRequest())).members] == ["worker-1"]
            assert read_key_file(path) == (key,)
            log_text = made.sidecars["worker-1"].log.read_text()
            assert log_text.count("operator_called") == len(taken)
            assert f"peer=ipv4:{wires.address(254)}" in log_text
        finally:
            await made.stop()


async def test_a_key_is_not_sent_in_plaintext_even_if_all_callers_are_trusted(tmp_path: Path) -> None:
    key = secrets.token_bytes(32)
    with network(1) as wires:
        made = Cluster(tmp_path, wires.place)
        try:
            await made.start("worker-1", extra=("--insecure", "--key-file", str(key_file(tmp_path, key))))
            async with aio.insecure_channel(made.grpc["worker-1"]) as channel:
                install = gossip_pb2.InstallKeyRequest(key=secrets.token_bytes(32))
                answered = await rejections(gossip_pb2_grpc.GossipStub(channel), InstallKey=install, ListKeys=gossip_pb2.ListKeysRequest())
            assert answered == {"InstallKey": "NOT_ALLOWED", "ListKeys": ""}
        finally:
            await made.stop()


async def test_a_remote_anonymous_caller_cannot_report_to_or_operate_a_coordinator(tmp_path: Path) -> None:
    with network(1) as wires:
        made = Cluster(tmp_path, wires.place)
        options = ("--host", "0.0.0.0", "--no-owner-only", "--port", "0", "--metrics-port", "0")
        coordinator = made.spawn("coordinator", wires.place("worker-1"), "roost.coordinator", options)
        try:
            port = (await coordinator.logged("coordinator_started"))["port"]
            async with aio.insecure_channel(f"{wires.address(1)}:{port}") as channel:
                stub = coordinator_pb2_grpc.CoordinatorStub(channel)
                ghosts = [
                    await rejections(
                        stub, ReportLoad=coordinator_pb2.ReportLoadRequest(report=messages_pb2.WorkerLoadReport(node_id=f"ghost-{n}"))
                    )
                    for n in range(20)
                ]
                assert ghosts == [{"ReportLoad": "NOT_ALLOWED"}] * 20
                operated = await rejections(
                    stub,
                    LoadModel=coordinator_pb2.LoadModelRequest(model="sim-a"),
                    UnloadModel=coordinator_pb2.UnloadModelRequest(model="sim-a"),
                    UnpinModel=coordinator_pb2.UnpinModelRequest(model="sim-a"),
                    DrainWorker=coordinator_pb2.DrainWorkerRequest(worker_id="worker-1"),
                    Plan=coordinator_pb2.PlanRequest(),
                    Forecast=coordinator_pb2.ForecastRequest(),
                )
                assert set(operated.values()) == {"NOT_ALLOWED"}, operated
                state = await scheduler_pb2_grpc.SchedulerStub(channel).GetClusterState(scheduler_pb2.GetClusterStateRequest())
                assert not state.workers
        finally:
            await coordinator.kill()
