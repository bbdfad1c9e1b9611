"""Write one record for each request, and keep the keys' totals in step with the coordinator's."""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError
from prometheus_client import CollectorRegistry, Counter

from roost.cluster.errors import QuotaExceeded
from roost.cluster.lineage import Lineage
from roost.gateway.records.meter import Used, combined
from roost.gateway.records.quotas import Period, TokenTotals
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.callers import Caller
from roost.infra.auth.tenants import OTHERS
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.records.queries import GAVE_UP, holder_of
from roost.infra.records.sender import TICK_S, RecordSender
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import BoundedLabels, cache_children
from roost.infra.tls import TlsFiles
from roost.v1.records_pb2 import AddRecordsRequest, AddRecordsResponse, KeyTokens

HEADER: Final = b"roost key totals 1\n"  # a serialized AddRecordsResponse follows
REFRESH_S: Final = 60.0  # of all totals, which a restore of the database may have lowered
FIRST_ANSWER_S: Final = 1.0  # requests with a quota wait for the coordinator's totals until this long after the first question
SAVED_ANSWER_S: Final = 0.2  # the same, if the gateway has started with saved totals
START_NEWS_S: Final = 0.05  # a request may just have got the slot of the one that spent the quota; its worker reports that in this time
BACKLOG_REPORT_S: Final = 10.0  # between reports of running requests while no coordinator takes them
MAX_REPORT_SHARE: Final = 0.25  # of the spool; the rest is kept for the records of finished requests


@dataclass(eq=False, slots=True)
class RunningMark:
    """What ties a request's record to the reports of it while it ran. `run_id` is 0 until the first, which also fixes `at`."""

    run_id: int = 0
    at: float = 0.0


class EndedRun(NamedTuple):
    """A generation that has ended. `at` is its start in Unix time."""

    at: float
    caller: Caller | None
    request_id: str
    route: str
    asked_model: str
    model: str
    worker: str
    outcome: str
    used: Used
    prompt_index: int | None = None  # as in GatewayRequest
    is_background: bool = False
    error: str = ""
    known_model: str = ""  # without any alias; empty for a name that the caller may have made up
    is_prefill_seen: bool = True  # or `used.prefill_s` includes the decoding
    mark: RunningMark | None = None


def joined_run(runs: Sequence[EndedRun]) -> EndedRun:
    """Return the generations of one request as one. The first error cancels the other choices, and is the request's outcome.

    A caller who stops one flowing choice has not given up on the others.
    """
    if len(runs) == 1:
        return runs[0]
    run = max(runs, key=lambda each: (each.outcome != "ok", each.outcome not in ("cancelled", GAVE_UP), each.outcome == "cancelled"))
    used = combined([each.used for each in runs], [each.prompt_index for each in runs])
    return run._replace(at=min(each.at for each in runs), used=used)


class CallRuns(list[EndedRun]):
    """The generations of one request that have ended. `has_ttft`: one of its generations has had a token."""

    has_ttft = False

    def __init__(self, route: str = "") -> None:
        super().__init__()
        self.route = route
        self.mark = RunningMark()


runs_of_call: ContextVar[CallRuns | None] = ContextVar("runs_of_call", default=None)
"""Set during an HTTP request, whose generations make one record: it may have several choices, or be translated and sent again."""


class RequestRecorder(RecordSender):
    """Sends the gateway's records, and checks quotas. It starts with the totals and the spool in `folder`."""

    def __init__(
        self,
        coordinators: Sequence[str],
        tls: TlsFiles | None,
        folder: Path,
        registry: CollectorRegistry,
        keys: KeyRing,
        followed: Callable[[], Lineage],
    ) -> None:
        super().__init__(coordinators, tls, folder, registry, followed)
        self._keys, self._file = keys, folder / "key-totals"
        self._totals = TokenTotals()
        self._saved: dict[Period, int] = {}
        self._as_of = self._refresh_at = 0.0
        self._reported_at = 0.0
        self._has_asked = asyncio.Event()
        self._asked_at: float | None = None  # for the first totals
        self._queued: dict[str, dict[asyncio.Timeout, QuotaExceeded | None]] = {}  # by key: each waiting request, and what ends it
        self._tenants, self._models = BoundedLabels(), BoundedLabels()
        text = "Tokens of finished requests, by kind: prompt, cached (a part of the prompt) or output."
        self._tokens = Counter("roost_gateway_usage_tokens", text, ["tenant", "model", "kind"], registry=registry)
        cache_children(self._tokens)
        with suppress(OSError, DecodeError):  # the coordinator has them too
            if (content := self._file.read_bytes()).startswith(HEADER):
                self._totals.stored = _by_period(AddRecordsResponse.FromString(content[len(HEADER) :]))
        self._answer_s = SAVED_ANSWER_S if self._totals.stored else FIRST_ANSWER_S
        for batch in filter(None, map(self.spool.read, self.spool.waiting)):
            self._totals.add(batch.requests)

    def has_quota(self, identity: Caller | None) -> bool:
        """Return whether the caller has a key with a quota."""
        return identity is not None and identity.is_key and identity.name in self._keys.with_quota

    async def check_quota(self, identity: Caller) -> None:
        """Raise QuotaExceeded if the caller's key has used its tokens."""
        if self.has_quota(identity):
            if not self._has_asked.is_set():
                self._asked_at = self._asked_at or time.monotonic()
                self._is_due.set()
                if (left_s := self._asked_at + self._answer_s - time.monotonic()) > 0:
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._has_asked.wait(), left_s)
            self._check(identity.name)

    def _check(self, name: str) -> None:
        if (key := self._keys.get(name)) is not None:
            self._totals.check(key, time.time())

    async def unless_spent[T](self, identity: Caller, event: Awaitable[T]) -> T:
        """Await the next event of a queued request. Cancel that and raise QuotaExceeded once the caller's key has used its tokens."""
        waits, wait = self._queued.setdefault(identity.name, {}), asyncio.timeout(None)
        waits[wait] = None
        try:
            async with wait:
                self._end_waits(identity.name, only=wait)
                return await event
        except TimeoutError as timeout:
            raise waits[wait] or timeout from None
        finally:
            del waits[wait]
            if not waits:
                del self._queued[identity.name]

    def _end_waits(self, name: str, only: asyncio.Timeout | None = None) -> None:
        if (waits := self._queued.get(name)) is None:
            return
        for wait in waits if only is None else (only,):
            if waits[wait] is None:
                try:
                    self._check(name)  # for each, since requests cannot share an exception
                except QuotaExceeded as error:
                    waits[wait] = error
                    wait.reschedule(asyncio.get_running_loop().time() + START_NEWS_S)
                else:
                    return

    def quota_shares(self) -> list[tuple[str, float]]:
        """Return the tenant of each key with a quota, and the share of that which the key has used."""
        keys = filter(None, map(self._keys.get, self._keys.with_quota))
        return [(key.caller.tenant, self._totals.used_share(key, time.time())) for key in keys]

    @property
    def takes_reports(self) -> bool:
        """Whether running requests should be reported now."""
        if not self._coordinators or self.spool.used_share > MAX_REPORT_SHARE:
            return False
        is_behind = len(self.spool.waiting) * TICK_S > BACKLOG_REPORT_S
        return not is_behind or time.monotonic() - self._reported_at >= BACKLOG_REPORT_S

    def report_running(self, run: EndedRun, mark: RunningMark, route: str) -> None:
        """Write the record that a running request is to have if this gateway is lost before the next report."""
        if not mark.run_id:
            mark.run_id, mark.at = 1 + secrets.randbits(62), run.at
        self._reported_at = time.monotonic()
        self.batch().running.add(**_fields_of(run, route, ""))

    def record(self, run: EndedRun, route: str = "", request_id: str = "") -> None:
        """Write the record of a request."""
        record = self.batch().requests.add(**_fields_of(run, route, request_id))
        if run.caller is not None:
            self._totals.add((record,))
            self._end_waits(record.key)
        for kind, tokens in zip(("prompt", "cached", "output"), run.used, strict=False):
            if tokens:
                self._tokens.labels(self._tenants.label_for(record.tenant or OTHERS), self._models.label_for(run.model), kind).inc(tokens)

    def new_request(self) -> AddRecordsRequest:
        if not self._keys.with_quota:
            self._has_asked.clear()
            self._refresh_at, self._asked_at = 0.0, None
            return AddRecordsRequest()
        self._asked_at = self._asked_at or time.monotonic()
        return AddRecordsRequest(totals_since=self._as_of if time.monotonic() < self._refresh_at else 0.0)

    async def answered(self, request: AddRecordsRequest, response: AddRecordsResponse | None, *, is_last: bool) -> None:
        if response is not None and is_last:  # also forgets the batches that another gateway has sent from a shared spool
            self._totals.unsent.clear()
            self._totals.add(self._batch.requests)
        elif response is not None:
            for batch in request.batches:
                self._totals.add(batch.requests, -1)
        if not request.HasField("totals_since"):
            return
        self._has_asked.set()
        if response is not None:
            if not request.totals_since:
                self._totals.stored, self._refresh_at = {}, time.monotonic() + REFRESH_S
            self._totals.stored |= _by_period(response)
            self._as_of = response.as_of
        for name in self._queued:
            self._end_waits(name)
        if response is None:
            return
        if (
            limited := {which: tokens for which, tokens in self._totals.stored.items() if which[0] in self._keys.with_quota}
        ) != self._saved:
            self._saved = limited
            await asyncio.to_thread(self._save, limited)

    def _save(self, totals: dict[Period, int]) -> None:
        content = AddRecordsResponse(totals=[KeyTokens(key=key, period=period, tokens=tokens) for (key, period), tokens in totals.items()])
        try:
            make_folder(self._file.parent, PRIVATE_FOLDER)
            replace_file(self._file, HEADER + content.SerializeToString())
        except OSError as error:  # the keys' snapshot fails too, with a warning
            get_logger().debug("key_totals_not_saved", why=str(error))


def _fields_of(run: EndedRun, route: str, request_id: str) -> dict[str, Any]:
    """Return the fields of a request's RecordedRequest."""
    fields = {
        "at": run.at,
        "request_id": _text(request_id or run.request_id),
        "key": holder_of(run.caller),
        "tenant": "" if run.caller is None else run.caller.tenant,
        "route": _text(route or run.route),
        "asked_model": _text(run.asked_model),
        "model": _text(run.model),
        "worker": run.worker,
        "outcome": run.outcome,
        "is_background": run.is_background,
        "error": run.error,
        **run.used._asdict(),
    }
    if run.mark is not None and run.mark.run_id:
        fields.update(run_id=run.mark.run_id, at=run.mark.at)
    return fields


def _by_period(response: AddRecordsResponse) -> dict[Period, int]:
    return {(total.key, total.period): total.tokens for total in response.totals}


def _text(text: str) -> str:
    """Return a client's text as a record can hold it."""
    return text[:128] if text.isascii() else text[:128].encode("utf-8", "replace").decode()
