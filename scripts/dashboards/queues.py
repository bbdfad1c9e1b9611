"""The queues and latency dashboard: where a request spends its time."""

from __future__ import annotations

from typing import Final

from dashboards.expressions import FILTERS, MODEL_FILTERS, mean, nonzero_rate, quantile, rate, total
from dashboards.overview import ANNOTATIONS, MODEL, PROCESSES
from dashboards.panels import Dashboard, Panel, PanelKind, Query, Row


def _quantiles(histogram: str, *by: str, filters: str = MODEL_FILTERS) -> tuple[Query, ...]:
    labels = "".join(f" {{{{{label}}}}}" for label in by)
    return tuple(Query(quantile(share, histogram, *by, filters=filters), f"p{share * 100:g}{labels}") for share in (0.5, 0.95, 0.99))


def _by_priority(histogram: str) -> Query:
    """Return the p95 by priority, showing 0 for priorities whose requests did not wait."""
    nothing = nonzero_rate(f"{histogram}_count", "priority")
    return Query(f"{quantile(0.95, histogram, 'priority')} or 0 * ({nothing})", "priority {{priority}}")


LATENCY: Final = Row(
    "Client latency",
    (
        Panel(
            "Time to first token",
            "Time from admission on the worker to the first token: queueing, any model load, and prefill.",
            "s",
            _quantiles("roost_time_to_first_token_seconds"),
            dashed="p9.*",
        ),
        Panel(
            "Time to first token by cache result",
            "p95 TTFT. hit: the model was ready; join: it was loading; miss: it had to be loaded.",
            "s",
            (Query(quantile(0.95, "roost_time_to_first_token_seconds", "cache", filters=MODEL_FILTERS), "{{cache}}"),),
        ),
        Panel(
            "Request duration",
            "Time from admission on the worker to the last token.",
            "s",
            _quantiles("roost_request_duration_seconds"),
            dashed="p9.*",
        ),
        Panel(
            "Gateway TTFT",
            "Time from arrival at the gateway to the first token, including scheduling and retries on other workers.",
            "s",
            _quantiles("roost_gateway_first_token_seconds", filters=FILTERS),
            dashed="p9.*",
            no_data_text="no requests, or no gateway",
        ),
        Panel(
            "Gateway requests",
            "Finished requests per second by result: ok, cancelled (the client disconnected), or the rejection reason.",
            "reqps",
            (Query(nonzero_rate("roost_gateway_requests_total", "result"), "{{result}}"),),
            is_stacked=True,
            no_data_text="no requests, or no gateway",
        ),
        Panel(
            "Gateway stream failovers",
            "Streams per second that the gateway resumed on another worker after a worker was lost or drained.",
            "ops",
            (Query(rate("roost_gateway_resumes_total"), "resumed"),),
            no_data_text="no gateway",
        ),
        Panel(
            "TTFT distribution",
            "Heatmap of time to first token. Expect two bands: cache hits below, cold starts above.",
            "s",
            (Query(rate("roost_time_to_first_token_seconds_bucket", "le", filters=MODEL_FILTERS), "{{le}}"),),
            PanelKind.HEATMAP,
            width=16,
        ),
        Panel(
            "Time per token",
            "Inter-token latency. It grows with the number of concurrent requests.",
            "s",
            _quantiles("roost_time_per_output_token_seconds"),
            dashed="p9.*",
        ),
    ),
)
USAGE: Final = Row(
    "Usage",
    tuple(
        Panel(
            f"Tokens by {label}",
            "Prompt and output tokens per second, counted when their request ends. `roost usage` has the totals by key.",
            "short",
            (Query(rate("roost_gateway_usage_tokens_total", label, where='kind!="cached"', filters=MODEL_FILTERS), f"{{{{{label}}}}}"),),
            is_stacked=True,
            no_data_text="no requests, or no gateway",
            width=12,
        )
        for label in ("tenant", "model")
    ),
)
BACKGROUND: Final = Row(
    "Background work",
    (
        Panel(
            "Background requests",
            "Background requests that wait in a scheduler, and those that a worker has taken. The other panels' queues leave them out.",
            "short",
            (Query(total("roost_decider_background_queued"), "in a scheduler"), Query(total("roost_background_requests"), "on a worker")),
        ),
        Panel(
            "Background wait",
            "p95 wait of background requests that were queued in a scheduler.",
            "s",
            (Query(quantile(0.95, "roost_decider_background_wait_seconds"), "p95"),),
        ),
        Panel(
            "Preemptions",
            "Running background requests per second that were stopped for other work, and must be rerun.",
            "reqps",
            (Query(nonzero_rate("roost_preemptions_total", "model"), "{{model}}"),),
        ),
    ),
)
QUEUES: Final = Row(
    "Queues",
    (
        Panel(
            "Scheduler wait by priority",
            "p95 wait of requests that were queued in the scheduler. Higher priorities should wait less.",
            "s",
            (_by_priority("roost_decider_wait_seconds"),),
        ),
        Panel(
            "Worker queue wait by priority",
            "p95 time from admission on the worker to getting a slot.",
            "s",
            (_by_priority("roost_queue_wait_seconds"),),
        ),
        Panel(
            "Requests queued in the scheduler",
            "Requests per second that waited in the scheduler. 0 means that a worker was always available.",
            "reqps",
            (Query(nonzero_rate("roost_decider_wait_seconds_count", "priority"), "priority {{priority}}"),),
            is_stacked=True,
        ),
        Panel(
            "Queue depth by priority",
            "Requests admitted by workers but not yet running.",
            "short",
            (
                Query(
                    f"{total('roost_queue_depth', 'priority')} and {total('roost_queue_wait_seconds_count', 'priority')} > 0",
                    "priority {{priority}}",
                ),
            ),
            is_stacked=True,
        ),
        Panel(
            "Slots",
            "Busy slots and total slots (dashed), by worker.",
            "short",
            (
                Query(total("roost_busy_slots", "instance"), "{{instance}} busy"),
                Query(total("roost_slots", "instance"), "{{instance}} slots"),
            ),
            dashed="slots$",
        ),
        Panel(
            "Prefill time",
            "Time from getting a slot to the first token. Long prompts increase it, and prefix cache hits reduce it.",
            "s",
            _quantiles("roost_prefill_seconds"),
            dashed="p9.*",
        ),
    ),
)
TOKENS: Final = Row(
    "Workload",
    (
        Panel(
            "Tokens generated by model",
            "Generated tokens per second.",
            "suffix: tok/s",
            (Query(nonzero_rate("roost_tokens_generated_total", "model", filters=MODEL_FILTERS), "{{model}}"),),
            is_stacked=True,
        ),
        Panel(
            "Prompt and completion length",
            "Mean number of tokens per prompt and per completion.",
            "short",
            (
                Query(mean("roost_prompt_tokens", filters=MODEL_FILTERS), "prompt"),
                Query(mean("roost_completion_tokens", filters=MODEL_FILTERS), "completion"),
            ),
        ),
        Panel(
            "Finish reasons",
            "Finished generations per second. stop: the model ended it; length: it hit the client's or the model's token limit.",
            "ops",
            (Query(nonzero_rate("roost_generations_finished_total", "reason", filters=MODEL_FILTERS), "{{reason}}"),),
            is_stacked=True,
        ),
    ),
)
MIGRATIONS: Final = Row(
    "Migration and failover",
    (
        Panel(
            "Migrations by result",
            "Generations migrated to another worker per second, because their worker is draining or their model is being moved.",
            "ops",
            (Query(nonzero_rate("roost_migrations_total", "reason", "result"), "{{reason}} {{result}}"),),
            is_stacked=True,
            no_data_text="no migrations",
        ),
        Panel(
            "Migration pause",
            "p95 gap between tokens during a migration, since the workers started. replay: the new worker repeated the prefill.",
            "s",
            (
                Query(
                    f"histogram_quantile(0.95, {total('roost_migration_pause_seconds_bucket', 'by', 'le', filters=MODEL_FILTERS)}) >= 0",
                    "{{by}}",
                ),
            ),
            no_data_text="no migrations",
        ),
        Panel(
            "Resumes by exactness",
            "Resumed generations per second. exact: the output is unchanged; approximate: the rest of the output may differ.",
            "ops",
            (Query(nonzero_rate("roost_resumes_total", "exactness", filters=MODEL_FILTERS), "{{exactness}}"),),
            is_stacked=True,
            no_data_text="no resumes",
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "queues",
    "Roost queues and latency",
    "Where a request spends its time, from arrival to the last token.",
    (LATENCY, QUEUES, BACKGROUND, TOKENS, USAGE, MIGRATIONS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
