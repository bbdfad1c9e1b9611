"""The JSON routes that read the records. A client's key gets only its own. docs/reference/http.md lists them."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from roost.client import RoostClient
from roost.client.records import csv_text, fields_of, stays
from roost.cluster.config_entries import KEY, QUOTAS
from roost.cluster.errors import InvalidField
from roost.cluster.models.toml_entries import check_keys
from roost.cluster.quantities import parse_count, parse_duration
from roost.console.admin_relay import AdminCall
from roost.gateway.admin.bodies import Json
from roost.infra.records.queries import restrict
from roost.infra.times import past_time
from roost.v1 import records_pb2 as wire

OWN_RECORDS: Final = ("usage", "requests", "quota")
MAX_TIMELINE_EVENTS: Final = 10_000
_FILTER: Final = ("since", "until", "key", "tenant", "model")


class RecordRoutes:
    """Each method serves the GET route of its name."""

    def __init__(self, client: RoostClient) -> None:
        self._client = client

    async def usage(self, call: AdminCall) -> Json | str:
        """Return the totals, as CSV if the query asks for it."""
        chosen, by = _filter(call, "30d", *_FILTER, "by", "format"), [name for name in call.query.get("by", "key").split(",") if name]
        if (form := call.query.get("format", "json")) not in ("json", "csv"):
            raise InvalidField("format", f"must be json or csv (got {form[:80]!r})")
        totals = await self._client.records.usage(chosen, by)
        rows = await asyncio.to_thread(lambda: [fields_of(total, by) for total in totals])
        return {"usage": rows} if form == "json" else await asyncio.to_thread(csv_text, list(fields_of(wire.UsageTotal(), by)), rows)

    async def quota(self, call: AdminCall) -> Json:
        """Return the quotas of the caller's own key, and how much of them is used."""
        if not call.caller.is_key:
            return {"settings": {}, "used": {}}
        key = await self._client.admin.get(KEY, call.caller.name)
        used = await self._client.records.quotas_used([key], time.time())
        return {"settings": {field: tokens for field, tokens in key.settings.items() if field in QUOTAS}, "used": used.get(key.name, {})}

    async def requests(self, call: AdminCall) -> Json:
        """Return a page of past requests."""
        chosen, query = _filter(call, "", *_FILTER, "outcome", "min_wait_s", "limit", "page"), call.query
        request = wire.ListRequestsRequest(filter=chosen, outcome=query.get("outcome", ""), page=query.get("page", ""))
        request.limit, request.min_wait_s = _number(call, "limit", 100, parse_count), _number(call, "min_wait_s", 0, parse_duration)
        page = await self._client.records.call("ListRequests", request)
        return {"requests": list(map(fields_of, page.requests)), "next": page.next}

    async def history(self, call: AdminCall) -> Json:
        """Return a page of loads and unloads."""
        chosen = _filter(call, "", "since", "until", "model", "limit", "page")
        request = wire.ListModelEventsRequest(
            filter=chosen, limit=_number(call, "limit", 100, parse_count), page=call.query.get("page", "")
        )
        page = await self._client.records.call("ListModelEvents", request)
        return {"events": list(map(fields_of, page.events)), "next": page.next}

    async def timeline(self, call: AdminCall) -> Json:
        """Return when each model was on each worker. After very many loads, the period starts later than was asked."""
        chosen = _filter(call, "1h", "since")
        events = [event async for event in self._client.records.model_events(chosen, limit=MAX_TIMELINE_EVENTS)]
        since, now = events[-1].at if len(events) == MAX_TIMELINE_EVENTS else chosen.since, time.time()
        state = await asyncio.to_thread(await self._client.unread_state())
        return {"since": since, "until": now, "stays": [stay._asdict() for stay in stays(events, state, since, now)]}


def _filter(call: AdminCall, since: str, *parameters: str) -> wire.RecordFilter:
    query, now = call.query, time.time()
    check_keys(query, parameters, "a parameter of this route")
    chosen = wire.RecordFilter(key=query.get("key", ""), tenant=query.get("tenant", ""), model=query.get("model", ""))
    chosen.since, chosen.until = past_time(query.get("since", since), "since", now), past_time(query.get("until", ""), "until", now)
    restrict(chosen, call.caller)
    return chosen


def _number[N: (int, float)](call: AdminCall, name: str, default: int, parse: Callable[[object, str], N]) -> N:
    number = parse(call.query.get(name, default), name)
    if not 0 <= number <= 1e9:
        raise InvalidField(name, f"must be from 0 to 1,000,000,000 (got {call.query[name][:80]!r})")
    return number
