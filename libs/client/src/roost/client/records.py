"""`RoostClient.records`: read who used what, past requests, and the loads and unloads of models."""

import asyncio
import csv
import io
import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from roost.client.results import ClusterState
from roost.client.transport.cluster_caller import ClusterCaller
from roost.cluster.config_entries import QUOTAS, ConfigEntry
from roost.cluster.errors import NotServedHere, RoostError
from roost.cluster.names import printable
from roost.cluster.worker_state import Liveness
from roost.infra.records.queries import GROUPS, MAX_LAST_USES, periods_of
from roost.infra.times import parse_time
from roost.v1 import records_pb2 as wire
from roost.v1.records_pb2_grpc import RecordsStub

READ_TIMEOUT_S: Final = 60.0
QUOTA_TIMEOUT_S: Final = 5.0  # a list of keys must not wait for a database that hangs
LOADS: Final = ("loaded", "woke")
_FORMULA_START: Final = re.compile(r'(?:^|(?<=;))(?=[\s"]*[=+@-])')  # in many locales, a spreadsheet starts a cell at a semicolon


class RecordsClient:
    """Calls the coordinator's Records service.

    All methods raise ClusterUnreachable, NotAllowed, InvalidField, DatabaseUnavailable, and NotServedHere without a database.
    """

    def __init__(self, caller: ClusterCaller | None, timeout_s: float) -> None:
        self._caller, self._timeout_s = caller, timeout_s

    async def call(self, method: str, request: Message) -> Any:
        """Call a method of `roost.v1.Records`, which returns one page."""
        if self._caller is None:
            raise NotServedHere("a cluster without a coordinator keeps no records", "read the gateways' logs and metrics")
        timeout_s = max(READ_TIMEOUT_S, self._timeout_s)
        return await self._caller.call(
            lambda channel: getattr(RecordsStub(channel), method), request, timeout_s=timeout_s, attempt_timeout_s=self._timeout_s
        )

    async def _all(self, method: str, request: Any, field: str, limit: int = 0) -> AsyncIterator[Any]:
        count = 0
        while True:
            if limit:
                request.limit = min(limit - count, 2**31)
            page = await self.call(method, request)
            for record in getattr(page, field):
                count += 1
                yield record
            if not page.next or 0 < limit <= count:
                return
            request.page = page.next

    async def usage(self, chosen: wire.RecordFilter, by: Sequence[str] = ()) -> list[wire.UsageTotal]:
        """Return the totals of the days that `chosen` overlaps, grouped by any of "day", "key", "tenant" and "model"."""
        return [total async for total in self._all("GetUsage", wire.GetUsageRequest(filter=chosen, by=by), "totals")]

    async def quotas_used(self, keys: Sequence[ConfigEntry], now: float) -> dict[str, dict[str, int]]:
        """Return the tokens that count against each quota at Unix time `now`, such as {"ada": {"tokens_per_day": 132}}.

        Keys without a quota are left out, and all keys if the records cannot be read.
        """
        used: dict[str, dict[str, int]] = {}
        day, month = periods_of(now)
        try:
            async with asyncio.timeout(QUOTA_TIMEOUT_S):
                for field, start in zip(QUOTAS, (day, f"{month}-01"), strict=True):
                    if names := [key.name for key in keys if f'"{field}":' in key.settings_json]:
                        chosen = wire.RecordFilter(since=parse_time(start, "since"), key=names[0] if len(names) == 1 else "")
                        tokens = {each.key: each.prompt_tokens + each.output_tokens for each in await self.usage(chosen, ["key"])}
                        for name in names:
                            used.setdefault(name, {})[field] = tokens.get(name, 0)
        except RoostError, TimeoutError:
            return {}
        return used

    async def last_use(self, keys: Sequence[ConfigEntry]) -> dict[str, float]:
        """Return the Unix time of each key's newest request that is still kept, or 0.0. Return {} if the records cannot be read."""
        found: dict[str, float] = {}
        try:
            async with asyncio.timeout(QUOTA_TIMEOUT_S):
                for start in range(0, len(keys), MAX_LAST_USES):
                    part = keys[start : start + MAX_LAST_USES]
                    times = (await self.call("GetLastUse", wire.GetLastUseRequest(keys=[key.name for key in part]))).at
                    # An earlier key may have had the name.
                    found |= {key.name: at if (at := times.get(key.name, 0.0)) >= key.details.get("created_at", 0) else 0.0 for key in part}
        except RoostError, TimeoutError:
            return {}
        return found

    def requests(
        self, chosen: wire.RecordFilter, *, outcome: str = "", min_wait_s: float = 0.0, limit: int = 0
    ) -> AsyncIterator[wire.RecordedRequest]:
        """Yield past requests, newest first. A `limit` of 0 yields all."""
        return self._all("ListRequests", wire.ListRequestsRequest(filter=chosen, outcome=outcome, min_wait_s=min_wait_s), "requests", limit)

    def model_events(self, chosen: wire.RecordFilter, *, limit: int = 0) -> AsyncIterator[wire.ModelEvent]:
        """Yield loads and unloads, newest first. A `limit` of 0 yields all."""
        return self._all("ListModelEvents", wire.ListModelEventsRequest(filter=chosen), "events", limit)


class Stay(NamedTuple):
    """The time for which a model was ready on a worker. `load_s` is 0.0 if its load is not known, and `reason` empty while it lasts."""

    worker: str
    model: str
    since: float
    until: float
    load_s: float = 0.0
    reason: str = ""
    detail: str = ""


def stays(events: Iterable[wire.ModelEvent], state: ClusterState, since: float, now: float) -> list[Stay]:
    """Return the stays that reach into the time from `since`, given all events of that time and the cluster's present state."""
    found, loads = [], dict[tuple[str, str], wire.ModelEvent]()
    for event in sorted(events, key=lambda each: each.at):
        if event.event in LOADS:
            loads[event.worker, event.model] = event
        elif event.event != "load_failed" and event.seconds:
            load_s = loads.pop((event.worker, event.model), wire.ModelEvent()).seconds
            found.append(
                Stay(event.worker, event.model, max(since, event.at - event.seconds), event.at, load_s, event.reason, event.detail)
            )
    for worker in state.workers:
        for model in worker.state.ready_models if worker.liveness is not Liveness.DEAD else ():
            load = loads.get((worker.state.node_id, model), wire.ModelEvent(at=since))
            found.append(Stay(worker.state.node_id, model, load.at, now, load.seconds))
    return found


def fields_of(record: Message, by: Sequence[str] = GROUPS) -> dict[str, Any]:
    """Return a record's fields, with times to the millisecond. A total lacks the groups that are not in `by`."""
    hidden = {*GROUPS, "run_id"}.difference(by)
    names = [name for name in record.DESCRIPTOR.fields_by_name if name not in hidden]
    return {name: round(value, 3) if isinstance(value := getattr(record, name), float) else value for name in names}


def csv_text(columns: Sequence[str], rows: Iterable[Mapping[str, object]]) -> str:
    """Format rows as CSV. Control characters are replaced, and text that a spreadsheet would run as a formula gets a leading apostrophe."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows([_csv_cell(row[name]) for name in columns] for row in rows)
    return text.getvalue()


def _csv_cell(cell: object) -> object:
    if not isinstance(cell, str):
        return cell
    return _FORMULA_START.sub("'", printable(cell).replace("\n", "\ufffd").replace("\t", "\ufffd"))
