"""Load commands from schedulers: sent to workers, never awaited, and bounded."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence

from hang_timeout import HANG_TIMEOUT_S
from structlog.testing import capture_logs

from roost.cluster.errors import NoCapacity, RoostError, WorkerUnreachable
from roost.cluster.memory.victims import Victims
from roost.infra.telemetry.logs import get_logger
from roost.scheduler.effects import LoadEffect
from roost.scheduler_driver.admin.commands import Action, CommandResult, LoadModel
from roost.scheduler_driver.admin.dispatch import MAX_PENDING_COMMANDS, CommandDispatcher


class Workers:
    """Responds to each command with the next entry of `results`."""

    def __init__(self) -> None:
        self.sent: asyncio.Queue[tuple[str, Action, float]] = asyncio.Queue()
        self.results: asyncio.Queue[CommandResult | RoostError] = asyncio.Queue()

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        self.sent.put_nowait((worker_id, action, timeout_s))
        result = await self.results.get()
        if isinstance(result, RoostError):
            raise result
        return result


@contextlib.asynccontextmanager
async def dispatching(dispatcher: CommandDispatcher, workers: Workers) -> AsyncIterator[None]:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        task = asyncio.create_task(dispatcher.run(workers))
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def await_results(logs: Sequence[Mapping[str, object]], count: int) -> None:
    while sum(log["event"] in {"load_ended", "load_refused"} for log in logs) < count:  # noqa: ASYNC110 - only the log reports results
        await asyncio.sleep(0)


def sent_flags(logs: Sequence[Mapping[str, object]]) -> list[object]:
    return [log["is_sent"] for log in logs if log["event"] == "load_wanted"]


async def test_a_replica_load_is_sent_to_its_worker_and_the_result_is_logged() -> None:
    dispatcher, workers = CommandDispatcher(timeout_s=7.0, log=get_logger()), Workers()
    with capture_logs() as logs:
        async with dispatching(dispatcher, workers):
            dispatcher.submit(LoadEffect("worker-1", "m"))
            worker_id, action, timeout_s = await workers.sent.get()
            assert (worker_id, action.kind, timeout_s) == ("worker-1", "load_model", 7.0)
            workers.results.put_nowait(CommandResult("c", elapsed_s=0.5))
            await await_results(logs, 1)
    assert [log["event"] for log in logs] == ["load_wanted", "load_ended"]
    assert {(log["worker_id"], log["model"]) for log in logs} == {("worker-1", "m")}


async def test_a_running_load_is_not_requested_twice_and_a_failed_one_may_be_retried() -> None:
    dispatcher, workers = CommandDispatcher(timeout_s=7.0, log=get_logger()), Workers()
    with capture_logs() as logs:
        async with dispatching(dispatcher, workers):
            for worker_id in ("worker-1", "worker-1", "worker-2"):
                dispatcher.submit(LoadEffect(worker_id, "m"))
            workers.results.put_nowait(WorkerUnreachable("worker-1", "it is gone"))
            workers.results.put_nowait(CommandResult("c", code=8, message="no room"))
            await await_results(logs, 2)
            dispatcher.submit(LoadEffect("worker-1", "m"))
    assert sent_flags(logs) == [True, False, True, True]
    assert [log["event"] for log in logs].count("load_refused") == 2


async def test_losing_memory_to_another_scheduler_logs_no_warning() -> None:
    dispatcher, workers = CommandDispatcher(timeout_s=7.0, log=get_logger()), Workers()
    with capture_logs() as logs:
        async with dispatching(dispatcher, workers):
            dispatcher.submit(LoadEffect("worker-1", "m", victims=Victims(evicts_no_other=True)))
            assert (await workers.sent.get())[1] == LoadModel("m", victims=Victims(evicts_no_other=True))
            workers.results.put_nowait(CommandResult("c", code=8, message="it was taken", reason=NoCapacity.reason))
            await await_results(logs, 1)
    assert [(log["event"], log["log_level"]) for log in logs] == [("load_wanted", "info"), ("load_refused", "info")]


async def test_in_flight_loads_are_bounded() -> None:
    dispatcher = CommandDispatcher(timeout_s=7.0, log=get_logger())
    with capture_logs() as logs:
        for number in range(MAX_PENDING_COMMANDS + 5):
            dispatcher.submit(LoadEffect("worker-1", f"m{number}"))
    assert sent_flags(logs).count(True) == MAX_PENDING_COMMANDS
