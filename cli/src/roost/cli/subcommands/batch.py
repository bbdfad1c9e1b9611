"""`roost batch`: run a file of requests as background work."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.console import Console
from rich.live import Live
from rich.text import Text

from roost.cli.batch.lines import BatchItem, read_items
from roost.cli.batch.results import BatchResults, open_results
from roost.cli.exits import ExitCode
from roost.cli.options import examples
from roost.cli.runner import print_stderr, run
from roost.cli.subcommands.records import seconds_text
from roost.cluster.errors import InvalidField
from roost.cluster.names import check_model_name, printable
lazy from roost.cli.batch.sender import BatchSender  # aiohttp would slow down `roost --help`

DEFAULT_URL: Final = "http://localhost:8080"
LOG_EVERY_S: Final = 10.0  # without a terminal
QUIET_S: Final = 30.0  # without a result for this long, the progress says what the batch may be waiting for


def register(app: typer.Typer) -> None:
    epilog = examples("roost batch requests.jsonl -o results.jsonl", "roost batch eval.jsonl -o results.jsonl --model small --model large")
    app.command(epilog=epilog)(batch)


def batch(
    path: Annotated[Path, typer.Argument(metavar="INPUT", help="Requests in OpenAI's batch format, one per line.", show_default=False)],
    *,
    output: Annotated[Path, typer.Option("--output", "-o", metavar="FILE", help="The results. An existing file is resumed.")],
    models: Annotated[
        list[str] | None, typer.Option("--model", metavar="NAME", help="Run every line on this model instead of its own; repeatable.")
    ] = None,
    url: Annotated[str, typer.Option("--url", metavar="URL", help="The gateway.")] = DEFAULT_URL,
    key: Annotated[str, typer.Option("--key", metavar="KEY", envvar="ROOST_API_KEY", help="The API key, if any.", show_default=False)] = "",
    authority: Annotated[
        str, typer.Option("--tls-authority", metavar="FILE", help="CA certificate of an https gateway.", show_default=False)
    ] = "",
    concurrency: Annotated[int, typer.Option(min=1, max=512, metavar="N", help="Open requests per model.")] = 64,
    retry_failed: Annotated[bool, typer.Option("--retry-failed", help="Run the lines again that have an error row.")] = False,
) -> None:
    """Run a file of requests as background work, model by model. Run it again to resume."""

    async def main() -> ExitCode | None:
        try:
            items = read_items(path.read_bytes(), [check_model_name(name) for name in dict.fromkeys(models or ())])
        except OSError as error:
            raise InvalidField("input", f"{path} cannot be read: {error.strerror}") from error
        try:
            sender = BatchSender(url, key.strip(), lambda *result: results.add(*result), authority=authority)  # noqa: PLW0108
        except OSError as error:
            raise InvalidField("tls_authority", f"{authority} is not a readable certificate: {error}") from error
        await sender.check_gateway()
        try:
            with open_results(output, items, retries_failed=retry_failed) as results:
                left = _record_bad_lines(items, results)
                progress = asyncio.create_task(_show_progress(results, len(items)))
                try:
                    await sender.run(left, concurrency)
                finally:
                    progress.cancel()
                    await asyncio.wait({progress})
                    print_stderr(_summary(results, len(items), output))
        except OSError as error:
            raise InvalidField("output", f"{output} cannot be written: {error.strerror}") from error
        return None if all(results.done.values()) else ExitCode.FAILED

    run(main)


def _record_bad_lines(items: Sequence[BatchItem], results: BatchResults) -> list[BatchItem]:
    """Give each line that cannot be sent its error row. Return the items that are left to send."""
    if results.done:
        print_stderr(f"Resuming: {len(results.done):,} of {len(items):,} are done.")
    for item in items:
        if item.problem and item.id not in results.done:
            results.add(item, None, {"code": "invalid_line", "message": f"line {item.line} {item.problem}"})
    return [item for item in items if item.id not in results.done]


def _counts(results: BatchResults, total: int) -> str:
    failed = len(results.done) - sum(results.done.values())
    return f"{len(results.done):,} of {total:,} done" + (f", {failed:,} failed" if failed else "")


def _summary(results: BatchResults, total: int, output: Path) -> str:
    if len(results.done) < total:
        advice = " Run the same command to resume."
    else:
        advice = "" if all(results.done.values()) else ' Each failed row has an "error"; --retry-failed runs those again.'
    first = f"\nThe first error is for {printable(results.first_error)[:400]}" if results.first_error else ""
    return f"{_counts(results, total)}, in {output}.{advice}{first}"


async def _show_progress(results: BatchResults, total: int) -> None:
    """Show the progress and the time left until cancelled: in place on a terminal, and else as a line now and then."""
    console, began_at, at_start = Console(stderr=True), time.monotonic(), len(results.done)
    changed_at, seen = began_at, at_start
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while True:
            await asyncio.sleep(0.25 if console.is_terminal else LOG_EVERY_S)
            now, done = time.monotonic(), len(results.done)
            if done != seen:
                changed_at, seen = now, done
            line = _counts(results, total)
            if now - changed_at >= QUIET_S:
                line += f"; no result for {seconds_text(now - changed_at)}: `roost state` shows what loads, and which models are protected"
            elif done > at_start:
                line += f"; about {seconds_text(max(1.0, (now - began_at) * (total - done) / (done - at_start)))} left"
            if console.is_terminal:
                live.update(Text(line), refresh=True)
            else:
                print_stderr(line)
