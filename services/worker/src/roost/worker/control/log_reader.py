"""`LogReader`: serve `Worker.GetLogs` from the logs of the models' processes."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakKeyDictionary

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import OPENAI, SIMULATED
from roost.cluster.names import check_model_name
from roost.v1.worker_pb2 import GetLogsRequest, GetLogsResponse
from roost.worker.engines.logs import MAX_LINE_BYTES, ModelLog, ModelLogs

LINES_PER_MESSAGE: Final = (256 << 10) // (3 * MAX_LINE_BYTES)  # an invalid byte is decoded to a character of 3 bytes
POLL_S: Final = 0.1
HEARTBEAT_POLLS: Final = 10
MAX_CURSOR_CHARACTERS: Final = 40

_NEVER_HAS_LOG: Final = {
    OPENAI: "the model runs in a server that Roost did not start; see that server's own log",
    SIMULATED: "the model is simulated and has no process",
}


class LogReader:
    """Streams the output of a model's server process to a `GetLogs` caller, who can continue from a cursor.

    A cursor is "LOG_ID:LINE_NUMBER". The id is random, so that an old cursor is not applied to a newer log of the same model.
    """

    def __init__(self, logs: ModelLogs, catalogue: Catalogue) -> None:
        self._logs = logs
        self._catalogue = catalogue
        self._ids: WeakKeyDictionary[ModelLog, str] = WeakKeyDictionary()

    async def send(self, request: GetLogsRequest, write: Callable[[GetLogsResponse], Awaitable[None]]) -> None:
        """Send a model server's log lines through `write`. With `request.follow`, keep sending new lines. Raises InvalidField."""
        name = self._catalogue.resolve_alias(check_model_name(request.model))
        cursor, line = request.cursor, request.cursor.partition(":")[2]
        if cursor and not (len(cursor) <= MAX_CURSOR_CHARACTERS and line.isascii() and line.isdigit()):
            raise InvalidField("cursor", "is not the cursor of an earlier response; leave it empty to start again")
        log = self._logs.get(name)
        if log is not None and not cursor and request.HasField("tail"):
            cursor = f"{self._id_of(log)}:{log.count - min(request.tail, len(log.since(0)))}"
        quiet_polls = HEARTBEAT_POLLS
        while True:
            responses = self._read(name, cursor)
            if responses[0].lines or quiet_polls >= HEARTBEAT_POLLS:
                cursor, quiet_polls = responses[-1].cursor, 0
                for response in responses:
                    await write(response)
            if not request.follow:
                return
            quiet_polls += 1
            await asyncio.sleep(POLL_S)

    def _read(self, name: str, cursor: str) -> list[GetLogsResponse]:
        """Return the log lines of model `name` after position `cursor`, split into 1 or more response messages."""
        log = self._logs.get(name)
        if log is None:
            return [GetLogsResponse(why_no_log=self._why_no_log(name))]
        log_id, _, line = cursor.partition(":")
        is_continued = log_id == self._id_of(log)
        wanted = min(int(line), log.count) if is_continued else 0
        lines = log.since(wanted) if wanted < log.count else []
        first = log.count - len(lines)
        responses = []
        for at in range(0, max(1, len(lines)), LINES_PER_MESSAGE):
            part = lines[at : at + LINES_PER_MESSAGE]
            responses.append(GetLogsResponse(lines=part, cursor=f"{self._id_of(log)}:{first + at + len(part)}"))
        responses[0].skipped = first - wanted if cursor else 0
        return responses

    def _id_of(self, log: ModelLog) -> str:
        return self._ids.get(log) or self._ids.setdefault(log, secrets.token_hex(8))

    def _why_no_log(self, name: str) -> str:
        if name not in self._catalogue:
            return "the model is not served here"
        return _NEVER_HAS_LOG.get(self._catalogue.get(name).engine, "no process has been started for the model")
