"""`roost generate` streams a completion, and `roost schedule` shows which worker a request would go to."""

import asyncio
import sys
import time
from contextlib import aclosing
from functools import partial
from typing import Annotated

import typer

from roost.cli.completion import Model
from roost.cli.connection import Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.model_names import in_any_case
from roost.cli.options import AsJson, LongTimeout, Priority, RequestId, Timeout, examples, finite
from roost.cli.output.json_views import cache_json, decision_json, generation_json
from roost.cli.runner import print_json, print_stderr, run
from roost.cli.storage.fetch_progress import DownloadProgress
from roost.client import GenerationInterrupted, NoWorkerTookIt
from roost.client.errors import ClusterUnreachable
from roost.client.results import Decision
from roost.cluster.chat import Chat, ChatMessage, Prompt
from roost.cluster.errors import InvalidField
from roost.cluster.names import printable
from roost.flow.config import DEFAULT_TIMEOUT_S
from roost.flow.effects import Pause
from roost.flow.errors import without_worker_names
from roost.flow.stream_events import Exactness, Progress, Resumed, ResumePolicy
lazy from roost.gateway.router.messages import Scheduled
lazy from roost.gateway.text_client import GenerateOptions, Generation, TextClient, Token

MIN_REPORTED_WAIT_S = 1.0  # shorter waits may be only connection setup


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            'roost generate smollm2-135m-instruct "What is the capital of France?" --chat',
            'roost generate smollm2-135m-instruct "The capital of France is" --verbose --max-tokens 8',
            "roost generate smollm2-135m-instruct - < prompt.txt",
        ),
    )(generate)
    app.command(
        epilog=examples("roost schedule smollm2-135m-instruct --priority 5 --json", "roost schedule smollm2-135m-instruct --reserve"),
    )(schedule)


@calls_cluster
def schedule(
    model: Model,
    *,
    connection: Connection,
    priority: Priority = 0,
    request_id: RequestId = "",
    exclude: Annotated[list[str] | None, typer.Option("--exclude", metavar="WORKER", help="Worker to exclude; repeatable.")] = None,
    deadline: Annotated[
        float,
        typer.Option("--deadline", metavar="S", callback=finite, help="TTFT deadline in seconds; 0: none.", show_default=False),
    ] = 0.0,
    reserve: Annotated[bool, typer.Option("--reserve", help="Reserve capacity and count the decision, as for a real request.")] = False,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """Show which worker a request for MODEL would be routed to, and why. This is a dry run unless --reserve is given."""

    async def main() -> None:
        async with connection.client(timeout_s=timeout) as client:
            decision = await client.schedule(
                model, priority=priority, request_id=request_id, excluded=exclude or (), deadline_s=deadline, dry_run=not reserve
            )
        if as_json:
            print_json(decision_json(decision))
        else:
            print(f"{decision.worker_id}  {decision.action.name}  {decision.estimated_wait_time:.3f} s  {decision.worker_address or '-'}")
            print(decision.reason)
            print(describe_reservation(decision))

    run(main, as_json=as_json)


@calls_cluster
def generate(
    model: Model,
    prompt: Annotated[str, typer.Argument(metavar="PROMPT", help='The text to continue; "-" reads it from stdin.', show_default=False)],
    *,
    connection: Connection,
    chat: Annotated[bool, typer.Option("--chat", help="Send PROMPT as a user message to a chat model.")] = False,
    max_tokens: Annotated[
        int, typer.Option("--max-tokens", metavar="N", help="Maximum tokens to generate; 0: the model's default.", show_default=False)
    ] = 0,
    temperature: Annotated[
        float,
        typer.Option(
            "--temperature",
            metavar="T",
            callback=finite,
            help="Sampling temperature, 0-2; 0 (the default) is greedy.",
            show_default=False,
        ),
    ] = 0.0,
    top_p: Annotated[
        float, typer.Option("--top-p", metavar="P", callback=finite, help="Nucleus sampling, 0-1; 0: off.", show_default=False)
    ] = 0.0,
    top_k: Annotated[int, typer.Option("--top-k", metavar="K", help="Sample from the top K tokens; 0: off.", show_default=False)] = 0,
    seed: Annotated[int | None, typer.Option("--seed", metavar="N", help="Sampling seed.", show_default=False)] = None,
    stop: Annotated[list[str] | None, typer.Option("--stop", metavar="TEXT", help="Stop sequence; repeatable.")] = None,
    priority: Priority = 0,
    request_id: RequestId = "",
    max_attempts: Annotated[int, typer.Option("--max-attempts", metavar="N", help="Maximum number of workers to try.")] = 4,
    resume: Annotated[
        ResumePolicy,
        typer.Option(
            "--resume",
            help="Failover when the worker is lost: resume only with identical output, as an exact model gives (exact), resume even if the "
            "rest may differ (fast), or fail (never).",
        ),
    ] = ResumePolicy.FAST,
    timeout: LongTimeout = DEFAULT_TIMEOUT_S,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="Print the routing decision and timings on stderr.")] = False,
    as_json: AsJson = False,
) -> None:
    """Generate text with MODEL and stream it. Only the text is printed on stdout."""
    options = GenerateOptions(
        max_tokens=max_tokens,
        temperature=temperature,
        top_p=top_p,
        top_k=top_k,
        seed=seed,
        stop=stop or (),
        priority=priority,
        request_id=request_id,
        max_attempts=max_attempts,
        resume=resume,
        timeout_s=None if timeout == DEFAULT_TIMEOUT_S else timeout,  # a download extends only the default
    )

    async def main() -> ExitCode:
        text = read_prompt(prompt)
        async with connection.text_client(timeout_s=min(timeout, 10.0)) as client:
            model_input = Chat((ChatMessage("user", text),)) if chat else text
            asking = asyncio.ensure_future(client.admin.is_one_machine())  # it only decides the wording, so the request does not wait
            stream = partial(stream_text, is_shown=not as_json, is_explained=verbose, is_one_machine=asking)
            try:
                generation = await in_any_case(client, model, lambda name: stream(client, name, model_input, options))
            except (NoWorkerTookIt, GenerationInterrupted) as error:
                if not as_json and await asking:
                    error.args = (without_worker_names(error),)
                raise
            finally:
                asking.cancel()
        if as_json:
            print_json(generation_json(generation))
        elif not (generation.text or chat):
            print_stderr("roost: the model generated no text; for a chat model, use --chat")
        return ExitCode.OK

    run(main, as_json=as_json)


def describe_reservation(decision: Decision) -> str:
    """Return a line that tells the user whether `roost schedule` reserved capacity on a worker or was only a dry run."""
    if decision.is_dry_run:
        return "dry run: nothing is reserved or counted (--reserve does both)"
    return f"reserved and counted as {decision.decision_id}"


def read_prompt(prompt: str) -> str:
    """Return the prompt, reading stdin if it is "-". Raises InvalidField if stdin is not UTF-8."""
    if prompt != "-":
        return prompt
    try:
        return sys.stdin.buffer.read().decode("utf-8-sig")  # some editors and shells prepend a BOM
    except UnicodeDecodeError as error:
        raise InvalidField("prompt", f"on stdin is not UTF-8 text: {error}") from error


async def stream_text(
    client: TextClient,
    model: str,
    prompt: Prompt,
    options: GenerateOptions,
    *,
    is_shown: bool,
    is_explained: bool,
    is_one_machine: asyncio.Future[bool] | None = None,
) -> Generation:
    """Run a generation. Optionally stream its text to stdout, with a final newline, and explain its routing on stderr."""
    generation, submitted_at = Generation(), time.monotonic()
    download_progress, worker = DownloadProgress(model), ""
    has_text, is_terminal = False, sys.stdout.isatty()  # piped output is not sanitized
    if is_shown:
        options = {**options, "on_pause": WaitReporter(is_one_machine).report}
    try:
        async with aclosing(client.generate(model, prompt, **options)) as events:
            async for event in events:
                generation.add(event)
                worker = event.decision.worker_id if isinstance(event, Scheduled) else worker
                if is_shown and isinstance(event, Progress):
                    download_progress.show(worker, event.fetched_bytes, event.fetch_total_bytes)
                if is_explained and isinstance(event, Scheduled):
                    _explain_choice(event, time.monotonic() - submitted_at)
                if isinstance(event, Resumed):
                    print_stderr(resumed_line(event))
                if is_shown and isinstance(event, Token):
                    print(printable(event.text) if is_terminal else event.text, end="", flush=True)
                    has_text = has_text or bool(event.text)
    finally:
        if is_shown and has_text:
            print(flush=True)
    if is_shown and not has_text:
        print(flush=True)
    if is_explained:
        print_stderr(timings_line(generation))
    return generation


class WaitReporter:
    """Report why a request is waiting, suppressing consecutive duplicates. On one machine, name no worker."""

    def __init__(self, is_one_machine: asyncio.Future[bool] | None = None) -> None:
        self._is_one_machine = is_one_machine
        self._last = ""

    def report(self, pause: Pause) -> None:
        if isinstance(pause.cause, ClusterUnreachable):
            self._show(f"roost: waiting for a scheduler: {pause.cause}")
        elif isinstance(pause.cause, NoWorkerTookIt) and self._is_one_machine is not None:
            self._is_one_machine.add_done_callback(partial(self._show_failures, pause.cause))
        elif pause.cause is not None:  # worker failures are reported by the `attempt` lines
            self._show(f"roost: waiting: {pause.cause}")

    def _show_failures(self, error: NoWorkerTookIt, is_one_machine: asyncio.Future[bool]) -> None:
        if not is_one_machine.cancelled():
            self._show(f"roost: waiting: {without_worker_names(error) if is_one_machine.result() else error}")

    def _show(self, line: str) -> None:
        if line != self._last:
            self._last = line
            print_stderr(line)


def _explain_choice(event: Scheduled, waited_s: float) -> None:
    if event.previous:
        print_stderr(f"attempt {event.attempt}, because {event.previous}")
    waited = f" ({waited_s:.1f} s after submission)" if waited_s >= MIN_REPORTED_WAIT_S else ""
    print_stderr(decision_line(event.decision) + waited)


def resumed_line(event: Resumed) -> str:
    """Describe a failover or migration: both workers, the token index, and whether the output may differ."""
    how = f" (approximately: {event.approximate_because})" if event.exactness is Exactness.APPROXIMATE else ""
    if event.from_worker == event.to_worker:
        return f"roost: the response broke off, and resumes from token {event.index}{how}"
    why = "migrated the request" if event.was_handed_over else "was lost"
    return f"roost: {event.from_worker} {why}; {event.to_worker} resumes from token {event.index}{how}"


def decision_line(decision: Decision) -> str:
    """Format a routing decision as one line: the chosen worker, whether it must load the model, and why it was chosen."""
    return f"→ {decision.worker_id}  {decision.action.name}: {decision.reason}"


def timings_line(generation: Generation) -> str:
    """Format a generation's token counts, speed and latency breakdown."""
    timings, tokens = generation.timings, generation.usage.completion_tokens
    rate = f" at {(tokens - 1) / timings.decode_s:.1f} tokens/s" if tokens > 1 and timings.decode_s > 0 else ""
    return (
        f"← {generation.worker_id}  {cache_json(generation.cache)}: {tokens} tokens{rate}, "
        f"prompt {generation.usage.prompt_tokens} tokens; "
        f"queued {timings.queued_s:.3f} s, load {timings.load_s:.3f} s, prefill {timings.prefill_s:.3f} s, "
        f"decode {timings.decode_s:.3f} s; "
        f"finish reason {generation.finish_reason.value}"
    )
