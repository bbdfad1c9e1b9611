"""`roost explain`: list recent requests, or show why a request was routed to its worker."""

from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.completion import requests
from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, Timeout, examples
from roost.cli.output.json_views import decision_json
from roost.cli.output.one_machine import without_workers
from roost.cli.output.table import TextTable
from roost.cli.output.tables import backoff_text, console_for_stdout, percent_text, size_text, table
from roost.cli.recordings import explain_from
from roost.cli.runner import Json, print_json, print_stderr, run
from roost.cli.subcommands.replay import warnings_of
from roost.client.client import RoostClient
from roost.client.explain import ConsideredWorker, ExplainedDecision
from roost.client.results import Decision
from roost.cluster.models.tiers import EXTERNAL
from roost.cluster.values import attributes
from roost.cluster.worker_state import CacheResult, PromptCacheUse

OUTCOMES = {
    CacheResult.HIT: "the model was already loaded",
    CacheResult.COLD_START: "the request caused a cold start",
    CacheResult.JOIN: "the request joined a load in progress",
    CacheResult.REFUSED: "the request was rejected",
}
_FIRST_OUTCOMES = (CacheResult.COLD_START, CacheResult.JOIN)
MAX_PRICED = 4  # workers whose terms are shown; --json has all
PRICE_TERMS = {
    "wait for a slot": "queue_s",
    "wait for memory": "memory_s",
    "model load": "load_s",
    "work ahead": "ahead_s",
    "own prefill": "first_token_s",
    "own response": "answer_s",
    "delay to the batch": "batch_s",
    "displaced conversations": "displacement_s",
    "later turns": "later_turns_s",
    "later reuse": "reuse_s",
    "evicted models": "eviction_s",
    "crowding": "crowding_s",
    "total": "total_s",
}


def register(app: typer.Typer) -> None:
    app.command(
        epilog=examples(
            "roost generate smollm2-135m-instruct Hello --request-id mine",
            "roost explain",
            "roost explain mine",
            "roost explain mine --json",
            "roost explain mine --file decisions.jsonl",
        ),
    )(explain)


@calls_cluster
def explain(
    request_id: Annotated[
        str,
        typer.Argument(
            metavar="[REQUEST_ID]",
            help="A response's `x-request-id`, or the ID from `roost generate --json`. Omit it to list recent requests.",
            show_default=False,
            autocompletion=requests,
        ),
    ] = "",
    *,
    connection: Connection,
    file: Annotated[
        Path | None,
        typer.Option("--file", metavar="FILE", help="Read a recording (--record) instead of the cluster.", show_default=False),
    ] = None,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
) -> None:
    """Show why a request was routed to its worker: the candidates, their costs, and the outcome.

    Each scheduler keeps its own recent decisions (1,000 by default; see --remember). If the given ones have no record, up to 64
    sidecars that they know are asked. A recording holds more decisions and outlives its scheduler.
    """
    if file is not None and not request_id:
        raise typer.BadParameter("is required with --file", param_hint="REQUEST_ID")

    async def main() -> None:
        if file is None:
            async with connection.client(timeout_s=timeout) as client:
                decisions = await _fetch_decisions(client, request_id)
                is_one_machine = not as_json and await client.admin.is_one_machine()
        else:
            decisions = _decisions_from_file(file, request_id)
            is_one_machine = False
        if as_json:
            print_json({"request_id": request_id, "decisions": [explained_json(decision) for decision in decisions]})
            return
        console = console_for_stdout()
        if not request_id:
            rows = recent_decisions_table(decisions)
            console.print(without_workers(rows) if is_one_machine else rows)
            return
        for number, decision in enumerate(decisions, 1):
            had_no_choice = is_one_machine and not any(each.replica for each in decision.considered)
            console.print(describe_decision(decision, number, len(decisions), is_one_machine=had_no_choice), soft_wrap=True)
            if decision.considered and not had_no_choice:
                console.print(candidates_table(decision))
                console.print(price_table(decision) or "")

    run(main, as_json=as_json)


async def _fetch_decisions(client: RoostClient, request_id: str) -> Sequence[ExplainedDecision]:
    decisions = await client.explain(request_id)
    # A router's search for a worker to fail over to makes dry runs under the request's id. Those explain nothing about the request.
    return [each for each in decisions if each.decision is None or not each.decision.is_dry_run] or decisions


def _decisions_from_file(file: Path, request_id: str) -> Sequence[ExplainedDecision]:
    explained, replayed = explain_from(file, request_id)
    for each in replayed:
        for warning in warnings_of(each):
            print_stderr(f"roost: {warning}")
    return explained


def recent_decisions_table(decisions: Sequence[ExplainedDecision]) -> TextTable:
    """Build a table of the scheduler's recent routing decisions, newest last."""
    result_table = table("AT (UTC)", "REQUEST", "MODEL", "WORKER", "ACTION", "WAITED", "OUTCOME", right=("WAITED",), optional=("AT (UTC)",))
    for each in decisions:
        at = datetime.fromtimestamp(each.decided_at, UTC).strftime("%H:%M:%S")
        route = ("-", each.refusal_reason) if each.decision is None else (each.decision.worker_id, _action_text(each, each.decision))
        found = "-" if each.outcome is None else each.outcome.value
        if _connects(each) and each.outcome in _FIRST_OUTCOMES:
            found = "connected"
        model = f"{each.model} (background)" if each.is_background else each.model
        result_table.add_row(at, each.request_id, model, *route, f"{each.waited_s:.1f} s" if each.waited_s else "-", found)
    return result_table


def describe_decision(explained: ExplainedDecision, number: int, count: int, *, is_one_machine: bool = False) -> str:
    """Describe one routing decision in prose, headed "Decision `number` of `count`". A request that was retried has several decisions."""
    at = datetime.fromtimestamp(explained.decided_at, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    head = f"Decision {number} of {count} for {explained.request_id} at {at} UTC: {explained.model}, {_describe_request(explained)}."
    if explained.waited_s:
        head += f"\nThe request was queued for {explained.waited_s:.3f} s."
    decision = explained.decision
    if not is_one_machine:
        head += "".join(f"\nSkipped: {backoff_text(each)}." for each in explained.passed_over)
    if decision is None:
        return f"{head}\nRejected: {explained.refusal} [{explained.refusal_reason}]"
    if is_one_machine:
        text = head if explained.outcome is None else f"{head}\n{_outcome_text(explained, explained.outcome).capitalize()}."
    else:
        chosen = f"{decision.worker_id} ({_action_text(explained, decision)}), expected to start in {decision.estimated_wait_time:.3f} s"
        by = f"Decided by policy {decision.policy} in the {decision.plane.value} plane, from worker state {decision.view_age_s:.1f} s old."
        text = f"{head}\n{chosen}: {decision.reason}.\n{by} {_describe_outcome(explained)}"
    if (use := explained.prompt_cache) is None:
        return text
    text += f"\nPrompt cache: {use.cached_tokens:,} of {use.prompt_tokens:,} tokens were cached."
    if (miss := use.miss) is not None:
        text += f" About {miss.tokens:,} were recomputed in {miss.lost_s:.2f} s, because {miss.why}."
    return text


def _describe_request(explained: ExplainedDecision) -> str:
    text = "background" if explained.is_background else f"priority {explained.priority}"
    if explained.asked_priority:
        text += f" (lowered from {explained.asked_priority} by its tenant's limit)"
    if explained.tenant:
        text += f", for tenant {explained.tenant}"
    if explained.deadline_s:
        text += f", deadline {explained.deadline_s:g} s"
    if explained.excluded:
        text += f", excluding {', '.join(explained.excluded)}"
    return text


def _describe_outcome(explained: ExplainedDecision) -> str:
    if explained.decision is not None and explained.decision.is_dry_run:
        return "This was a dry run: nothing was reserved or counted."
    if explained.outcome is None:
        return "The worker has reported no outcome: the request has not arrived yet, or was never sent."
    return f"{explained.settled_after_s:.2f} s later the worker reported that {_outcome_text(explained, explained.outcome)}."


def _action_text(explained: ExplainedDecision, decision: Decision) -> str:
    return "first use" if _connects(explained) else decision.action.name


def _outcome_text(explained: ExplainedDecision, outcome: CacheResult) -> str:
    if _connects(explained) and outcome in _FIRST_OUTCOMES:
        return "the request was among the first on its connection to the external server"
    return OUTCOMES[outcome]


def _connects(explained: ExplainedDecision) -> bool:
    """Return whether the chosen worker had yet to connect to an external server. On the wire, that is a cold start."""
    return bool(explained.considered) and explained.considered[0].tier == EXTERNAL


def candidates_table(explained: ExplainedDecision) -> TextTable:
    """Build a table of the candidate workers, the chosen one first."""
    numbers = ("QUEUE", "SLOTS", "GPU", "RESERVED", "AGE", "TOTAL")
    has_gpus = any(worker.measured_gpu_utilization is not None for worker in explained.considered)
    has_tiers = any(worker.tier for worker in explained.considered)
    tier = ("TIER",) if has_tiers else ()
    columns = ("WORKER", "MODEL", *tier, "QUEUE", "SLOTS", *(("GPU",) if has_gpus else ()), "RESERVED", "MEMORY", "AGE")
    has_costs = any(worker.cost is not None for worker in explained.considered)
    result_table = table(*columns, *(("TOTAL",) if has_costs else ()), right=numbers, optional=("AGE", "RESERVED", "MEMORY"))
    for position, worker in enumerate(explained.considered):
        cells = _state_cells(worker, is_chosen=position == 0, has_gpus=has_gpus, has_tiers=has_tiers)
        if has_costs:
            cells.append("-" if worker.cost is None else f"{worker.cost.total_s:.3f} s")
        result_table.add_row(*cells)
    return result_table


def price_table(explained: ExplainedDecision) -> TextTable | None:
    """Build a table of the terms of the cheapest workers' prices, without those that are 0 for all. None if the policy has no price."""
    costs = {_name_of(each): each.cost for each in explained.considered if each.cost is not None}
    names = list(costs)[:MAX_PRICED]
    if not names:
        return None
    result_table = table("TERM", *names, right=tuple(names))
    for label, term in PRICE_TERMS.items():
        seconds = [getattr(costs[name], term) for name in names]
        if any(seconds) or term == "total_s":
            sign = -1.0 if term == "reuse_s" else 1.0
            result_table.add_row(label, *(f"{sign * each or 0.0:.3f} s" for each in seconds))
    return result_table


def _name_of(worker: ConsideredWorker) -> str:
    return f"{worker.worker_id} #{worker.replica} {'+'.join(worker.gpus)}".rstrip() if worker.replica else worker.worker_id


def _state_cells(worker: ConsideredWorker, *, is_chosen: bool, has_gpus: bool, has_tiers: bool) -> list[str]:
    used, capacity = worker.memory_used_bytes, worker.memory_capacity_bytes
    name = _name_of(worker)
    return [
        f"{name} (chosen)" if is_chosen else name,
        worker.phase.value if worker.phase is not None else "absent",
        *((worker.tier or "-",) if has_tiers else ()),
        str(worker.queue_depth),
        f"{worker.busy_slots}/{worker.slots}",
        *((percent_text(worker.measured_gpu_utilization),) if has_gpus else ()),
        f"{worker.reserved} ({worker.reserved_for_model} for this model)" if worker.reserved else "0",
        "-" if worker.replica else f"{size_text(used)} / {size_text(capacity)}",
        f"{worker.view_age_s:.1f} s",
    ]


def explained_json(explained: ExplainedDecision) -> dict[str, Json]:
    """Convert a logged routing decision to JSON. The `decision` field has the format of `roost schedule --json`."""
    return {
        **attributes(explained, "request_id", "decided_at", "model", "priority", "asked_priority", "is_background", "tenant"),
        "deadline_s": explained.deadline_s,
        "excluded_workers": list(explained.excluded),
        "decision": None if explained.decision is None else decision_json(explained.decision),
        "refusal": None if explained.decision is not None else {"reason": explained.refusal_reason, "message": explained.refusal},
        "considered": [_considered_json(worker) for worker in explained.considered],
        "outcome": None if explained.outcome is None else explained.outcome.value,
        "settled_after_s": explained.settled_after_s,
        "waited_s": explained.waited_s,
        "prompt_cache": None if explained.prompt_cache is None else _prompt_cache_json(explained.prompt_cache),
        "passed_over": [asdict(each) for each in explained.passed_over],
    }


def _prompt_cache_json(use: PromptCacheUse) -> dict[str, Json]:
    miss = None if use.miss is None else attributes(use.miss, "reason", "why", "tokens", "lost_s")
    return {**attributes(use, "prompt_tokens", "cached_tokens"), "miss": miss}


def _considered_json(worker: ConsideredWorker) -> dict[str, Json]:
    plain: dict[str, Json] = {**asdict(worker), "phase": "absent" if worker.phase is None else worker.phase.value}
    plain["gpu_source"] = worker.gpu_source.value
    plain["cost"] = None if worker.cost is None else {**asdict(worker.cost), "total_s": worker.cost.total_s}
    return plain
