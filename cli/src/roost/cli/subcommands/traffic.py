"""`roost traffic`: generate test load."""

import asyncio
import os
import random
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Annotated

import typer

from roost.cli.connection import Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.options import AsJson, examples, finite, not_negative, positive
from roost.cli.runner import Json, handle_signals, print_json, print_stderr, run
from roost.cli.traffic.gateway import GatewayCaller
from roost.cli.traffic.generator import Traffic, TrafficCounts, TrafficOptions, TrafficTarget, models_that_fit
from roost.cluster.values import attributes
from roost.cluster.worker_state import CacheResult
lazy from roost.cli.traffic.conversations import chat_caller  # aiohttp would slow down `roost --help`

PROGRESS_INTERVAL_S = 10.0  # progress interval on stderr


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost traffic", "roost traffic --models smollm2-135m-instruct,smollm2-135m-instruct-q4_0 --rate 5 --duration 60 --seed 7"
        ),
    )(traffic)


@calls_cluster
def traffic(
    *,
    connection: Connection,
    models: Annotated[
        str, typer.Option("--models", metavar="A,B,…", help="Models, most popular first. Default: all that fit a worker.")
    ] = "",
    gateway: Annotated[
        str,
        typer.Option(
            "--gateway",
            metavar="HOST:PORT",
            help="Send through this gateway's gRPC port, such as 127.0.0.1:9080. With its URL, such as http://127.0.0.1:8080, "
            "requests are the turns of chats, each of which frees its model at its end; ROOST_API_KEY gives the key. "
            "--models then defaults to all models, or with a URL to 3 small built-in ones if they are served.",
            show_default=False,
        ),
    ] = "",
    rate: Annotated[float, typer.Option("--rate", metavar="R", callback=positive, help="Mean requests per second (Poisson).")] = 2.0,
    duration: Annotated[
        float, typer.Option("--duration", metavar="S", callback=not_negative, help="Seconds to send requests for; 0: until Ctrl-C.")
    ] = 30.0,
    concurrency: Annotated[
        int, typer.Option("--concurrency", metavar="C", help="Maximum requests in flight; excess arrivals count as skipped.")
    ] = 32,
    max_tokens: Annotated[int, typer.Option("--max-tokens", metavar="N", help="Maximum tokens per request.")] = 16,
    zipf: Annotated[
        float, typer.Option("--zipf", metavar="A", callback=finite, help="Zipf exponent: model k has weight 1/k^A; 0: uniform.")
    ] = 1.0,
    seed: Annotated[int | None, typer.Option("--seed", metavar="N", help="Seed for arrivals and model choice.", show_default=False)] = None,
    request_timeout: Annotated[
        float, typer.Option("--timeout", metavar="S", callback=positive, help="Timeout per request in seconds.")
    ] = 120.0,
    as_json: AsJson = False,
) -> None:
    """Send open-loop load at a fixed mean rate and report the outcomes."""
    names = tuple(name.strip() for name in models.split(",") if name.strip())

    async def main() -> ExitCode:
        options = TrafficOptions(names or ("placeholder",), rate, duration, concurrency, max_tokens, zipf, request_timeout)
        async with _connected(connection, gateway) as (client, fitting):
            # not for security
            generator = Traffic(client, options if names else replace(options, models=fitting), random.Random(seed))  # noqa: S311
            task = asyncio.current_task()  # cancelled by Ctrl-C, after which the counts are still printed
            with handle_signals(lambda: task and task.cancel(), signal.SIGINT, signal.SIGTERM), suppress(asyncio.CancelledError):
                async with asyncio.TaskGroup() as tasks:
                    progress = tasks.create_task(_print_progress(generator.counts))
                    await generator.run()
                    progress.cancel()
        _show(generator.counts, as_json=as_json)
        has_only_failed = generator.counts.failed.total() > 0 and generator.counts.ok == 0
        return ExitCode.FAILED if has_only_failed else ExitCode.OK

    run(main, as_json=as_json)


@asynccontextmanager
async def _connected(connection: Connection, gateway: str) -> AsyncIterator[tuple[TrafficTarget, tuple[str, ...]]]:
    """Open a client for sending test traffic, and yield it with the default list of models to request.

    The client calls `gateway` if one is given, and otherwise calls the cluster directly.
    """
    if gateway.startswith(("http://", "https://")):
        async with chat_caller(gateway, connection.tls, os.environ.get("ROOST_API_KEY", "").strip()) as chats:
            yield chats, await chats.default_models()
    elif gateway:
        async with connection.channel(gateway) as channel:
            caller = GatewayCaller(channel, gateway)
            yield caller, await caller.models()
    else:
        async with connection.text_client() as client:
            yield client, models_that_fit(await client.state())


async def _print_progress(counts: TrafficCounts) -> None:
    while True:
        await asyncio.sleep(PROGRESS_INTERVAL_S)
        print_stderr(_totals_text(counts))


def _show(counts: TrafficCounts, *, as_json: bool) -> None:
    if as_json:
        print_json(_counts_json(counts))
        return
    print(_totals_text(counts))
    for reason, count in counts.failed.most_common():
        print(f"  failed {count} × {reason}")
    found = ", ".join(f"{counts.cache[result]} {result.value}" for result in CacheResult)
    print(f"model cache hit rate {counts.hit_rate:.1%} ({found})")
    print(f"time to first token p50 {counts.ttft_quantile(0.5):.3f} s, p95 {counts.ttft_quantile(0.95):.3f} s")


def _totals_text(counts: TrafficCounts) -> str:
    return (
        f"sent {counts.sent}, ok {counts.ok}, failed {counts.failed.total()}, "
        f"unfinished {counts.unfinished}, skipped {counts.skipped}, tokens {counts.tokens}"
    )


def _counts_json(counts: TrafficCounts) -> dict[str, Json]:
    return {
        "sent": counts.sent,
        "ok": counts.ok,
        "failed": counts.failed.total(),
        "failed_by_reason": dict(counts.failed),
        **attributes(counts, "unfinished", "skipped", "tokens", "hit_rate"),
        "cache": {result.value: counts.cache[result] for result in CacheResult},
        "ttft_p50_s": counts.ttft_quantile(0.5),
        "ttft_p95_s": counts.ttft_quantile(0.95),
    }
