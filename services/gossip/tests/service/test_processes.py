"""Sidecars and workers as processes, without a coordinator: they start, serve, are killed and recover.

test_simulation.py checks how long detection takes, in virtual time.
"""

import asyncio
import contextlib
import signal
from pathlib import Path

import pytest
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment

from roost.client.gossip import GossipClient, MemberStatus
from roost.client.results import Plane
from roost.cluster.errors import RoostError
from roost.cluster.worker_state import Liveness
from roost.gateway.text_client import TextClient

from .processes import Cluster, cluster, epoch_of, status

pytestmark = pytest.mark.slow

ENTRY = '[models.{}]\nengine = "simulated"\nsource = "published"\nsize = "1GB"\n'


async def test_a_machine_that_dies_is_suspect_then_dead_and_back_with_a_new_epoch(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        for name in made.grpc:
            async with TextClient(made.grpc[name]) as client:
                generation = await client.generate_text("sim-a", "Hello", max_tokens=3)
                assert (len(generation.tokens), generation.decisions[-1].plane) == (3, Plane.GOSSIP)
        async with GossipClient(made.grpc["worker-1"]) as via:
            before = epoch_of(await via.members(), "worker-3")
            await asyncio.gather(made.workers["worker-3"].kill(), made.sidecars["worker-3"].kill())
            await made.await_members("worker-1", status("worker-3", MemberStatus.SUSPECT))
            await made.await_members("worker-1", status("worker-3", MemberStatus.DEAD))
            async with TextClient(made.grpc["worker-2"]) as client:
                assert {(await client.schedule("sim-a")).worker_id for _ in range(5)} <= {"worker-1", "worker-2"}
            port, grpc_port = made.port["worker-3"], made.grpc["worker-3"].rpartition(":")[2]
            await made.start("worker-3", port=port, grpc_port=grpc_port)
            await made.await_members("worker-1", status("worker-3", MemberStatus.ALIVE))
            assert epoch_of(await via.members(), "worker-3") > before
        await made.start_worker("worker-3")
        await made.await_live("worker-1", "worker-3")


async def test_of_two_machines_that_die_at_once_both_are_suspect_and_then_dead(tmp_path: Path) -> None:
    async with cluster(tmp_path, 5) as made:
        dying = ("worker-4", "worker-5")
        await asyncio.gather(*(process.kill() for name in dying for process in (made.workers[name], made.sidecars[name])))
        await asyncio.gather(*(made.await_members("worker-1", status(name, MemberStatus.SUSPECT)) for name in dying))
        await asyncio.gather(*(made.await_members("worker-1", status(name, MemberStatus.DEAD)) for name in dying))
        async with TextClient(made.grpc["worker-2"]) as client:
            assert {(await client.schedule("sim-a")).worker_id for _ in range(5)} <= {"worker-1", "worker-2", "worker-3"}


async def test_sighup_reloads_a_sidecars_catalogue_and_kills_no_member(tmp_path: Path) -> None:
    models = tmp_path / "of-the-sidecar.toml"
    models.write_text(ENTRY.format("only-here"))
    async with cluster(tmp_path, 2) as made:
        port, grpc_port = made.port["worker-1"], made.grpc["worker-1"].rpartition(":")[2]
        await made.sidecars["worker-1"].kill()
        await made.start("worker-1", port=port, grpc_port=grpc_port, extra=("--models", str(models)))
        sidecar = made.sidecars["worker-1"].process
        async with TextClient(made.grpc["worker-1"]) as client:
            assert "only-here" in {model.model.name for model in await client.models()}
            models.write_text("[models.broken")
            sidecar.send_signal(signal.SIGHUP)
            await made.sidecars["worker-1"].logged("catalogue_not_reloaded")
            assert "of-the-sidecar.toml line 1" in made.sidecars["worker-1"].log.read_text()
            assert "only-here" in {model.model.name for model in await client.models()}
            models.write_text(ENTRY.format("new-here"))
            sidecar.send_signal(signal.SIGHUP)
            await made.sidecars["worker-1"].logged("catalogue_reloaded")
            names = {model.model.name for model in await client.models()}
            assert ("new-here" in names, "only-here" in names) == (True, False)
        assert sidecar.returncode is None


async def test_worker_and_sidecar_fail_and_come_back_independently(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as made:
        await made.workers["worker-2"].kill()
        await sees(made, "worker-1", "worker-2", Liveness.SUSPECT)
        async with TextClient(made.grpc["worker-1"]) as client:
            assert (await client.schedule("sim-a")).worker_id == "worker-1"
        await made.start_worker("worker-2")
        await made.await_live("worker-1", "worker-2")
        await made.sidecars["worker-2"].kill()
        worker = await made.workers["worker-2"].logged("sidecar_lost")
        assert worker["target"] == made.grpc["worker-2"]
        await made.start("worker-2", port=made.port["worker-2"], grpc_port=made.grpc["worker-2"].rpartition(":")[2])
        await made.await_live("worker-1", "worker-2")
        assert made.workers["worker-2"].process.poll() is None


async def roost(made: Cluster, via: str, *words: str) -> tuple[int, str]:
    """Run the CLI and return its output and exit code."""
    done = await asyncio.to_thread(run, "roost.cli", *words, "--coordinator", made.grpc[via], environment=clean_environment())
    return done.returncode, done.stdout + done.stderr


async def test_an_operator_loads_unloads_and_drains_any_worker_through_any_sidecar(tmp_path: Path) -> None:
    everybody = ["worker-1", "worker-2", "worker-3"]
    async with cluster(tmp_path, 3) as made:
        for via in everybody:
            async with TextClient(made.grpc[via]) as client:
                await seen(client, is_busy=False)  # another sidecar's commands show here only after gossip
                await client.load_model("sim-a", replicas=3)
                assert await holders(client) == everybody  # a sidecar sees its own commands' effects immediately
                await client.unload_model("sim-a", worker_id="worker-2")
                assert await holders(client) == ["worker-1", "worker-3"]
                await client.unload_model("sim-a")
                assert await holders(client) == []
                for worker_id in everybody:
                    assert await client.drain_worker(worker_id) == 0
                with pytest.raises(RoostError):
                    await client.generate_text("sim-a", "Hello", max_tokens=2, timeout_s=1.0)
                for worker_id in everybody:
                    await client.drain_worker(worker_id, resume=True)
                assert len((await client.generate_text("sim-a", "Hello", max_tokens=2)).tokens) == 2
                await seen(client, is_busy=True)  # and of a load that a request has caused
                await client.unload_model("sim-a", when_free=True)


async def seen(client: TextClient, *, is_busy: bool) -> None:
    """Wait until the sidecar sees a worker with a ready model, or sees none with a model and none draining."""
    async with asyncio.timeout(HANG_TIMEOUT_S), contextlib.aclosing(client.watch(0.05)) as states:
        async for state in states:
            workers = [worker.state for worker in state.workers]
            if (
                any(worker.has_ready("sim-a") for worker in workers)
                if is_busy
                else not any(worker.is_draining or worker.models for worker in workers)
            ):
                return


async def holders(client: TextClient) -> list[str]:
    return [name for model in await client.models() if model.model.name == "sim-a" for name in model.ready_on]


@pytest.mark.e2e
async def test_admin_commands_work_through_a_sidecar(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as made:
        assert (await roost(made, "worker-1", "load", "sim-a", "--replicas", "2"))[0] == 0
        code, logged = await roost(made, "worker-1", "unload", "sim-a", "--worker", "worker-2")
        assert (code, "worker-2" in logged) == (0, True)
        assert await roost(made, "worker-1", "drain", "worker-2") == (0, "worker-2 is draining; 0 requests to finish\n")
        code, logged = await roost(made, "worker-1", "drain", "worker-2", "--resume")
        assert (code, "worker-2" in logged, "draining" in logged) == (0, True, False)


async def test_a_worker_whose_sidecar_was_killed_is_named_and_the_others_execute_the_command(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        async with TextClient(made.grpc["worker-1"]) as client:
            await client.load_model("sim-a", replicas=3)
            await made.sidecars["worker-3"].kill()
            with pytest.raises(RoostError) as rejected:  # the request is sent before the failure is detected
                await client.unload_model("sim-a")
        assert f"worker-3 cannot be reached: its sidecar at {made.grpc['worker-3']}" in str(rejected.value).replace(
            "worker-3: ", "worker-3 "
        )
        assert "(done on worker-1, worker-2)" in str(rejected.value)


async def sees(made: Cluster, via: str, worker_id: str, wanted: Liveness) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S), TextClient(made.grpc[via]) as client, contextlib.aclosing(client.watch(0.05)) as states:
        async for state in states:
            if any(worker.state.node_id == worker_id and worker.liveness is wanted for worker in state.workers):
                return


async def test_a_paused_worker_gets_no_new_work_until_it_resumes(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as made:
        made.workers["worker-2"].process.send_signal(signal.SIGSTOP)
        await sees(made, "worker-1", "worker-2", Liveness.SUSPECT)
        async with TextClient(made.grpc["worker-1"]) as client:
            assert {(await client.schedule("sim-a")).worker_id for _ in range(5)} == {"worker-1"}
        await sees(made, "worker-1", "worker-2", Liveness.DEAD)
        made.workers["worker-2"].process.send_signal(signal.SIGCONT)
        await sees(made, "worker-1", "worker-2", Liveness.LIVE)


async def test_a_paused_sidecar_recovers_by_itself(tmp_path: Path) -> None:
    made = Cluster(tmp_path)
    try:
        for name in ("worker-1", "worker-2", "worker-3"):
            await made.start(name)
        for name in ("worker-1", "worker-2"):
            await made.await_members("worker-3", status(name, MemberStatus.ALIVE))
        paused = made.sidecars["worker-3"]
        paused.process.send_signal(signal.SIGSTOP)
        await made.await_members("worker-1", status("worker-3", MemberStatus.DEAD))
        paused.process.send_signal(signal.SIGCONT)
        await made.await_members("worker-1", status("worker-3", MemberStatus.ALIVE))
        for name in ("worker-1", "worker-2"):
            await made.await_members("worker-3", status(name, MemberStatus.ALIVE))
    finally:
        await made.stop()


async def test_a_signal_makes_a_sidecar_leave_and_exit_cleanly(tmp_path: Path) -> None:
    made = Cluster(tmp_path)
    try:
        await made.start("worker-1")
        await made.start("worker-2")
        await made.await_members("worker-1", status("worker-2", MemberStatus.ALIVE))
        await made.await_members("worker-2", status("worker-1", MemberStatus.ALIVE))  # or it has nobody to tell
        made.sidecars["worker-2"].process.send_signal(signal.SIGTERM)
        await made.await_members("worker-1", status("worker-2", MemberStatus.LEFT))
        assert await made.sidecars["worker-2"].ended() == 0
        assert "Traceback" not in made.sidecars["worker-2"].log.read_text()
    finally:
        await made.stop()


@pytest.mark.parametrize(
    ("options", "logged"),
    [
        (("--port", "70000"), "--port"),
        (("--seeds", "a:b:c"), "--seeds"),
        (("--policy", "best"), "weighted-score"),
        (("--key-file", "no-such-key"), "no-such-key"),
        (("--node-id", "two words"), "--node-id"),
    ],
)
async def test_a_bad_setting_names_itself_and_the_fix(tmp_path: Path, options: tuple[str, str], logged: str) -> None:
    free_ports = ("--port=0", "--grpc-port=0", "--metrics-port=0")  # the default ports may be in use on this machine
    done = await asyncio.to_thread(run, "roost.gossip", *free_ports, *options, environment=clean_environment(), folder=tmp_path)
    assert done.returncode == 2
    assert logged in done.stderr
    assert "Traceback" not in done.stderr
