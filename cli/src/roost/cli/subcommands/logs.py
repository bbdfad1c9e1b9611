"""`roost logs`: show the output of the processes that workers started for a model."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Annotated, Final

import grpc
import typer

from roost.cli.completion import models, workers
from roost.cli.connection import RECONNECT_S, Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.options import Timeout, examples
from roost.cli.runner import Json, print_json, print_stderr, run
from roost.client.client import RoostClient
from roost.client.results import ClusterState, WorkerSnapshot
from roost.client.transport.channels import CannotConnect
from roost.client.transport.worker_channels import WorkerChannels
from roost.cluster.errors import RoostError, UnknownModel, UnknownWorker
from roost.cluster.names import check_model_name, nearest_names, printable
from roost.cluster.worker_state import Liveness
from roost.infra.errors import from_rpc_error
from roost.infra.peer_network import address_for_client
from roost.infra.tls import explain_connection_error
from roost.v1.worker_pb2 import GetLogsRequest, GetLogsResponse
from roost.v1.worker_pb2_grpc import WorkerStub

MAX_CONCURRENT_CALLS: Final = 32
MAX_TAIL: Final = 1_000_000
MIN_SILENCE_S: Final = 5.0  # a worker that is followed sends a message at least every 2 s
_DENIED: Final = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost logs smollm2-135m-instruct",
            "roost logs smollm2-135m-instruct --worker worker-1 --tail 20",
            "roost logs smollm2-135m-instruct --follow",
        ),
    )(logs)


@calls_cluster
def logs(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="Model name or alias.", show_default=False, autocompletion=models)],
    *,
    connection: Connection,
    worker: Annotated[
        str, typer.Option("--worker", metavar="NAME", help="Only this worker.", show_default=False, autocompletion=workers)
    ] = "",
    tail: Annotated[
        int | None, typer.Option("--tail", metavar="N", min=0, max=MAX_TAIL, help="Only each worker's last N lines.", show_default=False)
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines until Ctrl-C.")] = False,
    timeout: Timeout = 10.0,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object; with --follow one per log line.")] = False,
) -> None:
    """Show the output of a model's server process, also after it has crashed or been unloaded.

    Each worker keeps a model's last 2,000 lines in memory. With several workers, each line starts with the worker's name. Those of a
    worker's second replica start with "replica 2" in brackets. Needs the operator role, because a server's output may quote prompts.
    """

    async def main() -> ExitCode:
        name = check_model_name(model)
        async with connection.client(timeout_s=timeout) as client:
            reader = ClusterLogs(client.worker_channels, name, worker, timeout, as_json=as_json)
            await reader.fetch(await client.state(), tail)
            if follow:
                await reader.follow(client)
        return reader.show()

    run(main, as_json=as_json)


@dataclass(slots=True)
class WorkerLog:
    """One worker's log of a model server. `error` is set if the call failed; `why_no_log` explains why the worker has no log."""

    worker_id: str
    lines: list[str] = field(default_factory=list)
    cursor: str = ""
    why_no_log: str = ""
    error: str = ""
    printed_error: str = ""

    @property
    def has_log(self) -> bool:
        return bool(self.cursor)


class ClusterLogs:
    """Reads one model's logs from the workers and prints them. `worker_id` is the only worker to read, or empty for all."""

    def __init__(self, channels: WorkerChannels, model: str, worker_id: str, timeout_s: float, *, as_json: bool) -> None:
        self._channels = channels
        self._model = model
        self._worker_id = worker_id
        self._timeout_s = timeout_s
        self._as_json = as_json
        self._logs: dict[str, WorkerLog] = {}
        self._has_prefix = False

    async def fetch(self, state: ClusterState, tail: int | None) -> None:
        """Fetch the log lines that the workers hold now. Raises UnknownWorker, UnknownModel, or a worker's authorization error."""
        chosen = self._chosen(state)
        if self._worker_id and not chosen:
            raise UnknownWorker(self._worker_id, nearest_names(self._worker_id, (each.state.node_id for each in state.workers)))
        limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

        async def fetch_one(worker: WorkerSnapshot) -> None:
            log = self._log_of(worker)
            if worker.liveness is Liveness.DEAD and not self._worker_id:
                log.why_no_log = "the worker is down"
                return
            async with limit:
                await self._read(worker, GetLogsRequest(model=self._model, tail=tail), lambda part: log.lines.extend(part.lines))

        await asyncio.gather(*map(fetch_one, chosen))
        names = [name for each in state.models for name in each.names]
        if self._model not in names and not any(log.has_log for log in self._logs.values()):
            raise UnknownModel(self._model, nearest_names(self._model, names))

    def show(self) -> ExitCode:
        """Print the model server logs that were fetched from the workers. The command succeeds if at least one worker had a log."""
        found = [log for log in self._logs.values() if log.has_log]
        self._has_prefix = len(found) > 1
        if self._as_json:
            print_json({"model": self._model, "workers": [_log_json(log) for log in self._logs.values()]})
        else:
            for log in found:
                self._print(log, log.lines)
        self._explain_missing()
        if found:
            return ExitCode.OK
        return ExitCode.UNREACHABLE if any(log.error for log in self._logs.values()) else ExitCode.FAILED

    async def follow(self, client: RoostClient) -> None:
        """Print the fetched lines and then new ones, until cancelled. Picks up workers that join or restart."""
        self._has_prefix = len(self._logs) > 1
        for log in self._logs.values():
            self._print(log, log.lines)
        self._explain_missing()
        streams: dict[str, asyncio.Task[None]] = {}
        known: list[WorkerSnapshot] = []
        try:
            while True:
                with suppress(RoostError):  # the workers can be followed without a scheduler
                    known = self._chosen(await client.state())
                for name in [name for name, stream in streams.items() if stream.done()]:
                    streams.pop(name).result()
                for worker in known:
                    if worker.liveness is not Liveness.DEAD and worker.state.node_id not in streams:
                        streams[worker.state.node_id] = asyncio.create_task(self._follow_one(worker))
                await asyncio.sleep(RECONNECT_S)
        finally:
            for stream in streams.values():
                stream.cancel()
            await asyncio.gather(*streams.values(), return_exceptions=True)

    async def _follow_one(self, worker: WorkerSnapshot) -> None:
        log = self._log_of(worker)
        self._has_prefix = len(self._logs) > 1

        def on_part(part: GetLogsResponse) -> None:
            log.printed_error = ""
            if part.skipped:
                print_stderr(f"roost: {log.worker_id} dropped {part.skipped} lines before they could be read")
            self._print(log, list(part.lines))

        await self._read(worker, GetLogsRequest(model=self._model, cursor=log.cursor, follow=True), on_part)
        _print_new_error(log)

    async def _read(self, worker: WorkerSnapshot, request: GetLogsRequest, on_part: Callable[[GetLogsResponse], None]) -> None:
        """Fetch a model server's log from one worker, and pass each chunk to `on_part`.

        Authorization errors are raised. Other errors are saved for display later.
        """
        log, address = self._log_of(worker), address_for_client(worker.state)
        silence_s = max(self._timeout_s, MIN_SILENCE_S) if request.follow else self._timeout_s
        log.error = "" if address else "has no address"
        if log.error:
            return
        try:
            async with AsyncExitStack() as held:
                async with asyncio.timeout(silence_s):
                    channel = await held.enter_async_context(self._channels.lease(worker.state.node_id, address))
                call = WorkerStub(channel).GetLogs(request)
                held.callback(call.cancel)
                while isinstance(part := await asyncio.wait_for(call.read(), silence_s), GetLogsResponse):
                    log.cursor, log.why_no_log = part.cursor, part.why_no_log
                    on_part(part)
        except TimeoutError:
            log.error = f"did not respond at {address} within {silence_s:g} s"
        except CannotConnect as error:
            log.error = f"is unreachable at {address}: {str(error).removeprefix(f'{address} ')}"
        except grpc.aio.AioRpcError as error:
            if error.code() in _DENIED:
                raise from_rpc_error(error) from error
            why = explain_connection_error(error.details() or error.code().name, has_tls=self._channels.direct.tls is not None)
            log.error = f"is unreachable at {address}: {why}"

    def _chosen(self, state: ClusterState) -> list[WorkerSnapshot]:
        return [worker for worker in state.workers if self._worker_id in ("", worker.state.node_id)]

    def _log_of(self, worker: WorkerSnapshot) -> WorkerLog:
        return self._logs.setdefault(worker.state.node_id, WorkerLog(worker.state.node_id))

    def _print(self, log: WorkerLog, lines: list[str]) -> None:
        if self._as_json:
            for line in lines:
                print_json({"worker_id": log.worker_id, "line": line})
        elif lines:
            prefix = f"{log.worker_id} | " if self._has_prefix else ""
            print(printable("\n".join(prefix + line for line in lines)), flush=True)

    def _explain_missing(self) -> None:
        """Print which workers could not be read. If no worker has a log for the model, also print each worker's reason."""
        by_reason: dict[str, list[str]] = {}
        for log in self._logs.values():
            _print_new_error(log)
            if log.why_no_log:
                by_reason.setdefault(log.why_no_log, []).append(log.worker_id)
        if not self._logs:
            print_stderr(f"roost: no log of {self._model}: the cluster has no workers")
        if not any(log.has_log for log in self._logs.values()):
            for why, names in by_reason.items():
                place = f" on {', '.join(names)}" if len(self._logs) > 1 else ""
                print_stderr(f"roost: no log of {self._model}{place}: {why}")


def _print_new_error(log: WorkerLog) -> None:
    """Print the error from reading a worker's log, unless it repeats the error printed last."""
    if log.error and log.error != log.printed_error:
        print_stderr(f"roost: the worker {log.worker_id} {log.error}")
        log.printed_error = log.error


def _log_json(log: WorkerLog) -> Json:
    return {"worker_id": log.worker_id, "lines": list(log.lines), "why_no_log": log.why_no_log or None, "error": log.error or None}
