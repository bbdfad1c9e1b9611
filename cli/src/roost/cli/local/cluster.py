"""Start a local cluster, download or build the model for its demo request, and wait until the cluster is ready."""

import asyncio
import base64
import secrets
import shutil
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from roost.cli.local.process_specs import ETCD_MODULE, ProcessSpec
from roost.cli.local.processes import Child, Processes, find_port_error
from roost.client.client import RoostClient
from roost.client.errors import ClusterUnreachable
from roost.client.results import ClusterState
from roost.cluster.errors import RoostError
from roost.cluster.models.listing import owners_of
from roost.cluster.worker_state import Liveness
from roost.infra.files import write_file
from roost.infra.process.addresses import is_loopback_host, join
from roost.infra.process.startup import python_module

POLL_S = 0.1  # poll interval during startup
NOTICE_FILES_S = 3.0


class StartFailed(RoostError):
    """The local cluster failed to start. The message names the process; `log_tail` holds the end of its log, if any."""

    reason = "START_FAILED"

    def __init__(self, what: str, log_tail: str = "") -> None:
        super().__init__(what)
        self.log_tail = log_tail


async def start(processes: Processes, specs: Sequence[ProcessSpec], host: str) -> None:
    """Start the local cluster's processes. Unless `host` is a loopback address, the gossip processes get a new encryption key.

    Raises StartFailed, before starting anything, if a port is unavailable.
    """
    problem = find_port_error(host, specs)
    if problem:
        raise StartFailed(problem)
    key_file = processes.log_dir / "gossip.key"
    if not is_loopback_host(host):
        write_file(key_file, base64.b64encode(secrets.token_bytes(32)).decode(), 0o600)
    for spec in specs:
        if spec.module == ETCD_MODULE:  # discard the election state of any previous run
            await asyncio.to_thread(shutil.rmtree, processes.log_dir / spec.name, ignore_errors=True)
        is_exposed = spec.module == "roost.gossip" and not is_loopback_host(host)
        await processes.start(replace(spec, arguments=(*spec.arguments, "--key-file", str(key_file))) if is_exposed else spec)


async def wait_registered(
    processes: Processes, client: RoostClient, *, timeout_s: float, on_progress: Callable[[int], None]
) -> ClusterState:
    """Wait until the scheduler sees all workers as live, and return the cluster state. Raises StartFailed on timeout or process exit."""
    names = {child.spec.name for child in processes.children if child.spec.is_worker}
    live: set[str] = set()
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                for child in processes.reap():
                    raise _exit_error(child)
                state = await state_or_none(client)
                if state is not None:
                    live = names & {worker.state.node_id for worker in state.workers if worker.liveness is Liveness.LIVE}
                    on_progress(len(live))
                    if live == names:
                        return state
                await asyncio.sleep(POLL_S)
    except TimeoutError as error:
        late = next((child for child in processes.children if child.spec.name in names - live), processes.children[0])
        message = f"{', '.join(sorted(names - live))} did not register within {timeout_s:g} s; the log is {late.log}"
        raise StartFailed(message, late.tail()) from error


async def wait_listening(processes: Processes, address: tuple[str, int], *, timeout_s: float) -> None:
    """Wait until `address` accepts TCP connections. Raises StartFailed on timeout or if a process exits."""
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                for child in processes.reap():
                    raise _exit_error(child)
                if await is_listening(*address):
                    return
                await asyncio.sleep(POLL_S)
    except TimeoutError as error:
        raise StartFailed(f"nothing is listening on {join(*address)} after {timeout_s:g} s; the logs are in {processes.log_dir}") from error


async def is_listening(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


async def state_or_none(client: RoostClient) -> ClusterState | None:
    """Return the cluster state, or None if the cluster is unreachable."""
    try:
        return await client.state()
    except ClusterUnreachable:
        return None


def _exit_error(child: Child) -> StartFailed:
    return StartFailed(f"{child.spec.name} {child.status_text()} while the cluster was starting; the log is {child.log}", child.tail())


@asynccontextmanager
async def preparing(model: str, models: str) -> AsyncIterator[AsyncIterator[str]]:
    """Run `roost prepare` while the cluster starts and yield its output lines, so that the user sees a download's progress."""
    process = await asyncio.create_subprocess_exec(
        *python_module("roost.worker", "prepare", model, *(("--models", models) if models else ())),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=DEVNULL,
    )
    try:
        yield _lines(process)
    except BaseException:
        process.terminate()
        raise
    finally:
        await process.wait()


async def _lines(process: asyncio.subprocess.Process) -> AsyncIterator[str]:
    if process.stdout is not None:
        async for line in process.stdout:
            yield line.decode(errors="replace").rstrip()


async def wait_on_disk(client: RoostClient, model: str) -> None:
    """Wait briefly until every worker reports a model's files. Each notices those that another process has prepared at its next scan."""
    with suppress(TimeoutError):
        async with asyncio.timeout(NOTICE_FILES_S):
            while (state := await state_or_none(client)) is not None:
                name = owners_of(state.models).get(model, model)
                if all(name in each.state.stored for each in state.workers):
                    return
                await asyncio.sleep(POLL_S)
