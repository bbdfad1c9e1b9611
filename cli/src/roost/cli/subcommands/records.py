"""`roost usage`, `roost requests` and `roost models history`: read the records in the cluster's database."""

import datetime as dt
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final

import typer

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, examples
from roost.cli.output.one_machine import without_workers
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, print_stderr, run
from roost.cli.subcommands.cluster_entries import show_warnings
from roost.client.records import LOADS, csv_text, fields_of
from roost.cluster import errors
from roost.cluster.errors import InvalidField
from roost.cluster.names import printable
from roost.infra.records.queries import GATEWAY_LOST, GAVE_UP, NOT_FAILED
from roost.infra.times import past_time
from roost.v1.admin_pb2 import RunningRequest
from roost.v1.records_pb2 import ModelEvent, RecordedRequest, RecordFilter, UsageTotal

_WHEN: Final = "a duration before now such as 15m, 12h or 30d, or a date or time in UTC"
_REASONS: Final = {
    "request": "a request needed it",
    "evicted": "evicted to load",
    "operator": "by command",
    "scheduler": "automatically",
}
_NO_NAMES: Final = ("operator", "unnamed")  # of `roost init`'s certificate, and of a caller without a credential

Since = Annotated[str, typer.Option(metavar="WHEN", help=f"Start of the period: {_WHEN}.")]
Until = Annotated[str, typer.Option(metavar="WHEN", help="End of the period, likewise. A date means its start.", show_default=False)]
Key = Annotated[str, typer.Option(metavar="NAME", help="Only this API key, or ROLE:NAME for a token.", show_default=False)]
Tenant = Annotated[str, typer.Option(metavar="NAME", help="Only this tenant.", show_default=False)]
Model = Annotated[str, typer.Option(metavar="NAME", help="Only this model.", show_default=False)]
Limit = Annotated[int, typer.Option(min=0, metavar="N", help="Most rows to list; 0 for all.")]
AsCsv = Annotated[bool, typer.Option("--csv", help="Print CSV instead of a table.")]


def register(app: typer.Typer) -> None:
    epilog = examples("roost usage", "roost usage --by tenant,model --since 7d", "roost usage --by day,key --csv")
    app.command(epilog=epilog)(usage)
    epilog = examples(
        "roost requests", "roost requests --running", "roost requests --key ada --outcome failed", "roost requests --since 2h --min-wait 10"
    )
    app.command(epilog=epilog)(requests)
    app.command(epilog=examples("roost cancel 5f0c2a9e", "roost cancel job-7 --key ci"))(cancel)


def filter_of(since: str, until: str, key: str = "", tenant: str = "", model: str = "") -> RecordFilter:
    """Build a filter from options. Raises InvalidField."""
    now, names = time.time(), {"key": key, "tenant": tenant, "model": model}
    for field, name in names.items():
        if not name.isprintable():
            raise InvalidField(field, "has characters that cannot be printed")
    return RecordFilter(since=past_time(since, "since", now), until=past_time(until, "until", now), key=key, tenant=tenant, model=model)


def seconds_text(seconds: float) -> str:
    """Format a duration, such as "12 ms", "3.4 s" or "2.5 h"."""
    for unit, size in (("h", 3600.0), ("min", 60.0)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}"
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.0f} ms"


def _time_text(unix_s: float) -> str:
    return dt.datetime.fromtimestamp(unix_s, dt.UTC).strftime("%Y-%m-%d %H:%M:%S")


def _print_data(name: str, blank: Mapping[str, Any], rows: Sequence[Mapping[str, Any]], *, as_json: bool) -> None:
    if as_json:
        print_json({name: [dict(row) for row in rows]})
    else:
        sys.stdout.write(csv_text(list(blank), rows))


@calls_cluster
def usage(
    *,
    connection: Connection,
    by: Annotated[str, typer.Option(metavar="LIST", help="Group by any of day, key, tenant and model, with commas.")] = "key",
    since: Since = "30d",
    until: Until = "",
    key: Key = "",
    tenant: Tenant = "",
    model: Model = "",
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """Show who used what: requests, tokens and busy time, for whole days in UTC."""

    async def main() -> None:
        groups = list(dict.fromkeys(by.replace(",", " ").split()))
        async with connection.client() as client:
            totals = await client.records.usage(filter_of(since, until, key, tenant, model), groups)
        if as_json or as_csv:
            _print_data("usage", fields_of(UsageTotal(), groups), [fields_of(total, groups) for total in totals], as_json=as_json)
            return
        numbers: tuple[str, ...] = ("REQUESTS", "FAILED", "PROMPT TOKENS", "CACHED", "OUTPUT TOKENS", "BUSY")
        has_background = any(total.background for total in totals)
        numbers += ("BACKGROUND",) if has_background else ()
        rows = table(*map(str.upper, groups), *numbers, right=numbers, optional=("BACKGROUND", "BUSY", "FAILED", "CACHED"))
        for total in totals if "day" in groups else sorted(totals, key=lambda each: -each.prompt_tokens - each.output_tokens):
            counts = total.requests, total.failed, total.prompt_tokens, total.cached_tokens, total.output_tokens
            cells = [*(getattr(total, name) or "-" for name in groups), *(f"{count:,}" for count in counts), seconds_text(total.busy_s)]
            if has_background:
                cells.append(f"{total.background:,} ({total.background_tokens:,} tokens)")
            rows.add_row(*cells)
        console_for_stdout().print(rows)
        if estimated := sum(total.estimated for total in totals):
            print_stderr(f"The tokens of {estimated:,} requests are estimates, because their server gave no counts or they were cut short.")

    run(main, as_json=as_json)


@calls_cluster
def requests(
    *,
    connection: Connection,
    running: Annotated[bool, typer.Option("--running", help="List the requests that run or wait now, oldest first.")] = False,
    since: Since = "",
    until: Until = "",
    key: Key = "",
    tenant: Tenant = "",
    model: Model = "",
    outcome: Annotated[
        str, typer.Option(metavar="NAME", help="Only ok, cancelled, failed, or one error's reason.", show_default=False)
    ] = "",
    min_wait: Annotated[float, typer.Option(min=0, metavar="SECONDS", help="Only those that were queued or loading so long.")] = 0.0,
    limit: Limit = 20,
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """List past requests, newest first, with where their time went. `~` marks estimated tokens."""

    async def main() -> None:
        chosen = filter_of(since, until, key, tenant, model)
        if running:
            if outcome or min_wait:
                raise InvalidField("running", "cannot be combined with --outcome or --min-wait, which are about past requests")
            await _show_running(connection, chosen, limit, as_csv=as_csv, as_json=as_json)
            return
        async with connection.client() as client:
            found = [each async for each in client.records.requests(chosen, outcome=outcome.lower(), min_wait_s=min_wait, limit=limit)]
            is_one_machine = await client.admin.is_one_machine()
        if not found and outcome and outcome.lower() not in _outcomes():
            print_stderr(f"warning: no request has the outcome {outcome!r:.80}; the usual ones are {', '.join(_outcomes())}")
        if as_json or as_csv:
            _print_data("requests", fields_of(RecordedRequest()), list(map(fields_of, found)), as_json=as_json)
            return
        numbers = ("TOKENS", "QUEUED", "LOAD", "PREFILL", "DECODE")
        optional = ("PREFILL", "DECODE", "WORKER", "LOAD", "QUEUED")
        rows = table("TIME (UTC)", "KEY", "MODEL", "WORKER", "OUTCOME", *numbers, right=numbers, optional=optional)
        for each in found:
            names = (
                each.key,
                each.model or each.asked_model,
                each.worker,
                f"{each.outcome} (background)" if each.is_background else each.outcome,
            )
            tokens = f"{'~' if each.is_estimate else ''}{each.prompt_tokens}+{each.output_tokens}"
            times = map(seconds_text, (each.queued_s, each.load_s, each.prefill_s, each.decode_s))
            rows.add_row(_time_text(each.at), *(name or "-" for name in names), tokens, *times)
        console_for_stdout().print(without_workers(rows) if is_one_machine else rows)

    run(main, as_json=as_json)


async def _show_running(connection: Connection, chosen: RecordFilter, limit: int, *, as_csv: bool, as_json: bool) -> None:
    async with connection.client() as client:
        found = await client.admin.running(chosen, limit=limit)
        is_one_machine = await client.admin.is_one_machine()
    if as_json or as_csv:
        _print_data("requests", fields_of(RunningRequest()), list(map(fields_of, found.requests)), as_json=as_json)
    else:
        rows = table("ID", "KEY", "MODEL", "WORKER", "CLASS", "PHASE", "AGE", "TOKENS", right=("AGE", "TOKENS"))
        rows.optional = ("CLASS", "WORKER", "TOKENS")
        for each in found.requests:
            kind = "background" if each.is_background else f"priority {each.priority}"
            names = (each.request_id, each.key, each.model, each.worker, kind, each.phase)
            rows.add_row(*(name or "-" for name in names), seconds_text(each.age_s), "-" if each.phase == "running" else str(each.tokens))
        console_for_stdout().print(without_workers(rows) if is_one_machine else rows)
    if found.total > len(found.requests):
        print_stderr(f"These are the oldest {len(found.requests)} of {found.total}; see --limit.")
    show_warnings(found.warnings)


@calls_cluster
def cancel(
    request_id: Annotated[str, typer.Argument(metavar="ID", help="From `roost requests --running`.", show_default=False)],
    *,
    connection: Connection,
    key: Key = "",
) -> None:
    """End a running request. Its client gets an error, and it does not fail over."""

    async def main() -> None:
        chosen = filter_of("", "", key)
        async with connection.client() as client:
            ended = await client.admin.cancel(request_id, chosen)
        show_warnings(ended.warnings)
        if not ended.requests:
            raise InvalidField("id", f"{request_id!r:.200} is not running; it may have ended. See `roost requests --running`")
        for each in ended.requests:
            print(printable(f"Cancelled {each.request_id}: {each.model}, after {seconds_text(each.age_s)}."))

    run(main)


def _outcomes() -> list[str]:
    """Return the outcomes that Roost itself records. A model server's error can add others."""
    reasons = {kind.reason.lower() for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, errors.RoostError)}
    reasons |= {"model_server_error", "timed_out", GAVE_UP, GATEWAY_LOST}
    reasons -= {*NOT_FAILED, errors.ContextExceeded.reason.lower()}  # that is recorded as invalid_field
    return [*NOT_FAILED, "failed", *sorted(reasons)]


@calls_cluster
def history(
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="Only this model.", show_default=False)] = "",
    *,
    connection: Connection,
    since: Since = "",
    until: Until = "",
    limit: Limit = 20,
    as_json: AsJson = False,
) -> None:
    """List loads and unloads, newest first, with their reasons."""

    async def main() -> None:
        async with connection.client() as client:
            events = [each async for each in client.records.model_events(filter_of(since, until, model=name), limit=limit)]
            is_one_machine = await client.admin.is_one_machine()
        if as_json:
            print_json({"events": list(map(fields_of, events))})
            return
        rows = table("TIME (UTC)", "MODEL", "WORKER", "EVENT", "WHY", optional=("WORKER",))
        for each in events:
            rows.add_row(_time_text(each.at), each.model, each.worker, _event_text(each), _why(each))
        console_for_stdout().print(without_workers(rows) if is_one_machine else rows)

    run(main, as_json=as_json)


def _event_text(event: ModelEvent) -> str:
    duration = f" {'in' if event.event in LOADS else 'after'} {seconds_text(event.seconds)}" if event.seconds else ""
    return event.event.replace("_", " ") + duration


def _why(event: ModelEvent) -> str:
    if event.event == "load_failed":
        return event.detail
    if event.reason == "operator" and event.detail in _NO_NAMES:
        return _REASONS["operator"]
    if event.reason == "restarted" and event.detail and not event.detail.startswith("to "):
        return f"restarted because {event.detail}"
    joint = " " if event.reason in (*_REASONS, "idle", "restarted") else ": "
    return _REASONS.get(event.reason, event.reason.replace("_", " ")) + (joint + event.detail if event.detail else "")
