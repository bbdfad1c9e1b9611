"""Wait until a starting model server passes its readiness probe, and notice a hang or a download of its own."""

import asyncio
from collections.abc import Callable, Coroutine
from http import HTTPStatus
from typing import Final

import aiohttp

from roost.cluster.model_spec import ModelSpec
from roost.infra.http.client import HttpClient, parse_url
from roost.worker.engines.command.command_line import has_remote_workers, needs_port
from roost.worker.engines.command.declaration import PORT_IS_READY
from roost.worker.engines.command.freeze_check import BUSY_DISK_BYTES_S
from roost.worker.engines.command.server_process import ProcessUse, ServerProcess
from roost.worker.engines.logs import ModelLog
from roost.worker.engines.upstream.server import Server
from roost.worker.tasks import task_scope
from roost.worker.timeouts import cpu_slowdown

PROBE_TIMEOUT_S: Final = 30.0  # SGLang's health check generates a token
MIN_POLL_S: Final = 0.01
MAX_POLL_S: Final = 0.25
POLL_SHARE: Final = 0.02  # of the time since the start, so that polling adds at most 2% to a load
WRONG_PATH_S: Final = 30.0  # a server may respond with 404 for a moment, until it has registered its model
DOWNLOAD_POLL_S: Final = 1.0
STALL_S: Final = 20.0  # without CPU time or disk IO; a start that waits for a slow hub does not pause that long
STALL_SAMPLES: Final = 10
PROGRESS_CPU_S: Final = 0.2  # a waiting server's timers use less in STALL_S
PROGRESS_BYTES: Final = 20_000_000
MAX_CLIENT_BYTES: Final = 300_000_000  # a client takes far less memory, and a server with PyTorch takes more
_WRONG_PATH: Final = (401, 403, 404, 405)


async def wait_ready(process: ServerProcess, client: HttpClient, server: Server, path: str, timeout_s: float) -> str:
    """Poll GET `path` until the model server is ready, and return "". If the server exits or time runs out, return the reason."""
    now = asyncio.get_running_loop().time
    began_at = path_ok_at = now()
    while not process.ended.done():
        status = await _probe(client, server, path, min(PROBE_TIMEOUT_S, timeout_s))
        if 200 <= status < 300 and not process.ended.done():
            return ""
        path_ok_at = path_ok_at if status in _WRONG_PATH else now()
        if now() - path_ok_at >= min(WRONG_PATH_S, timeout_s):
            return f"its server responds to GET {path} with {status}; set options.ready_path"
        if now() - began_at >= timeout_s:
            root = parse_url(server.root_url)
            place = server.socket_path or f"port {root.port} of {root.host}"
            seen = f"GET {path} returns {status} (options.ready_path)" if status else f"nothing responds on {place}"
            return f"its server was not ready within {timeout_s:g} s (options.ready_timeout_s): {seen}"
        await asyncio.wait({process.ended}, timeout=min(MAX_POLL_S, max(MIN_POLL_S, POLL_SHARE * (now() - began_at))))
    return f"{process.ended.result()} before it was ready"


async def unless_stalled(process: ServerProcess, step: Coroutine[None, None, str], is_overdue: Callable[[], bool]) -> str:
    """Return the result of a step of a server's start. Cancel it, and return why, if the server stops working or the step is overdue."""
    async with task_scope() as tasks:
        running, idle_s, before = tasks.create_task(step), 0.0, ProcessUse(0, 0.0)
        while not (await asyncio.wait({running}, timeout=STALL_S / STALL_SAMPLES))[0]:
            use = await asyncio.to_thread(process.measure)
            idle_s += STALL_S / STALL_SAMPLES / cpu_slowdown()
            if _has_worked(before, use):
                idle_s, before = 0.0, use
            if not running.done() and (idle_s >= STALL_S or is_overdue()):  # a deadlock may keep a core busy
                running.cancel()
                return f"it has made no progress for {STALL_S:g} s" if idle_s >= STALL_S else "it has taken far too long"
    return running.result()


async def watch_work(spec: ModelSpec, process: ServerProcess, output: ModelLog, on_idle: Callable[[float], None]) -> None:
    """Until cancelled, pass `on_idle` the seconds for which a starting server has been seen to do nothing, and has written no line.

    That is 0 while its work may be out of sight. An entry that needs a port may run only a client, such as `docker run` or `ssh`.
    """
    idle_s, before, lines = 0.0, ProcessUse(0, 0.0), output.count
    on_idle(idle_s)
    while not has_remote_workers(spec):
        await asyncio.sleep(STALL_S)
        use = await asyncio.to_thread(process.measure)
        may_be_client = needs_port(spec) and use.memory_bytes < MAX_CLIENT_BYTES
        has_grown = use.memory_bytes - before.memory_bytes >= PROGRESS_BYTES  # a mapped file on a network disk shows no IO
        if may_be_client or has_grown or _has_worked(before, use) or output.count > lines:
            idle_s = 0.0
        else:
            idle_s += STALL_S / cpu_slowdown()
        before, lines = use, output.count
        on_idle(idle_s)


def _has_worked(before: ProcessUse, use: ProcessUse) -> bool:
    is_busy = abs(use.cpu_s - before.cpu_s) >= PROGRESS_CPU_S or abs(use.disk_bytes - before.disk_bytes) >= BUSY_DISK_BYTES_S
    return is_busy and not use.has_stopped_process  # the others may spin while they wait for the stopped one


async def watch_downloads(process: ServerProcess, on_download: Callable[[float], None]) -> None:
    """Until cancelled, pass `on_download` the seconds of each interval in which a download of the server made progress."""
    now, before = asyncio.get_running_loop().time, dict[str, int]()
    while True:
        began_at = now()
        await asyncio.sleep(DOWNLOAD_POLL_S)
        sizes = await asyncio.to_thread(process.partial_downloads)
        if any(size > before.get(path, 0) for path, size in sizes.items()):
            on_download(now() - began_at)
        before = sizes


async def _connect(server: Server) -> asyncio.StreamWriter:
    if server.socket_path:
        return (await asyncio.open_unix_connection(server.socket_path))[1]
    root = parse_url(server.root_url)
    return (await asyncio.open_connection(root.host, root.port))[1]


async def _probe(client: HttpClient, server: Server, path: str, timeout_s: float) -> int:
    """Return the status of the readiness check, or 0 without a response."""
    try:
        async with asyncio.timeout(timeout_s):
            if path == PORT_IS_READY:
                (await _connect(server)).close()
                return HTTPStatus.OK
            async with await client.send("GET", f"{server.root_url}{path}") as response:
                return response.status
    except OSError, aiohttp.ClientError:
        return 0
