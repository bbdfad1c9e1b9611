"""The overview dashboard: five questions, in the order in which an operator asks them."""

from collections.abc import Callable
from typing import Final

from dashboards.alerts import FIRING_ALERTS
from dashboards.expressions import (
    FAILED,
    MODEL_FILTERS,
    NOW,
    QUIET_NOW,
    TARGET,
    WINDOW,
    increase,
    maximum,
    mean,
    named,
    rate,
    selector,
    share,
    total,
)
from dashboards.panels import Annotation, Dashboard, Panel, PanelKind, Query, Row, Variable
from dashboards.problems import PROBLEMS, not_scraped

PROCESSES: Final = (
    Variable("cluster", "cluster", "roost_build_info", "Clusters to show, if Prometheus adds a cluster label."),
    Variable("job", "job", "roost_build_info", "Prometheus jobs to show."),
    Variable("instance", "instance", "roost_build_info", "Processes to show."),
)
MODEL: Final = Variable("model", "model", "roost_cache_lookups_total", "Models to show in per-model panels.")
NO_REQUESTS: Final = "no requests at a gateway"
NO_PROMPTS: Final = "no server counts cached tokens"
GATEWAY_DOWN: Final = (-1, "a gateway is down", "red")
_FROM_ZERO: Final = ((None, "text"), (0, "green"))  # missing data gets the first colour
_REQUESTS: Final = "roost_gateway_requests_total"
_RUNNING: Final = selector("roost_gateway_running")
_BACKGROUND: Final = f"{selector('roost_decider_background_queued')} or {selector('roost_background_requests')}"
_DEAD: Final = selector("roost_workers", 'liveness="dead"')
ANNOTATIONS: Final = (
    Annotation("A worker died", f"max(delta({_DEAD}[{WINDOW}])) > 0", "red", "a worker is dead"),
    Annotation("A worker drains", f"{named(maximum('roost_draining', *TARGET))} == 1", "orange", "{{worker}} is draining"),
)


def model_hit_rate(*by: str, filters: str) -> str:
    """Return the query for the share of requests whose model was loaded."""
    lookups = "roost_cache_lookups_total"
    return share(increase(lookups, *by, where='result="hit"', filters=filters), increase(lookups, *by, filters=filters))


def prompt_hit_rate(*by: str, filters: str) -> str:
    """Return the query for the share of prompt tokens that were cached."""
    tokens = "roost_prefill_tokens_total"
    return share(increase(tokens, *by, where='result="reused"', filters=filters), increase(tokens, *by, filters=filters))


def _failed(over: str) -> str:
    """Give the share of failures. It is 0 only if a request was served."""
    failed, served, total_count = (increase(_REQUESTS, where=where, over=over) for where in (FAILED, 'result="ok"', ""))
    return f"({failed} > 0 or 0 * ({served} > 0)) / ({total_count} > 0)"


def _ttft(over: str) -> str:
    def both(suffix: str) -> str:
        answered, unanswered = (increase(f"roost_gateway_{name}_seconds_{suffix}", over=over) for name in ("first_token", "unanswered"))
        return f"({answered} + ({unanswered} or vector(0)))"  # the second may have no series yet

    return f"{both('sum')} / ({both('count')} > 0)"


def _token_speed(over: str) -> str:
    return f"1 / ({mean('roost_time_per_output_token_seconds', filters=MODEL_FILTERS, over=over)} > 0)"


def _now(query: Callable[[str], str]) -> str:
    """Give the latest value. The longer window must not stand in for requests that hang."""
    return f"({query(NOW)} or ({query(QUIET_NOW)} unless on () {_RUNNING} > 0))"


def _at_gateways(query: str) -> str:
    return f"{query} and on () {_RUNNING}"


def _gateway_down() -> str:
    """Give the value of GATEWAY_DOWN while a gateway does not respond, because nobody counts its clients."""
    all_are_gone = f"(present_over_time({_RUNNING}[1h]) unless on () {_RUNNING})"
    silent = not_scraped('service="gateway"')
    return f"{GATEWAY_DOWN[0]} * group({silent} or {all_are_gone})"


SERVED: Final = Row(
    "Are clients being served?",
    (
        Panel(
            "Failed requests",
            "Share of clients' requests that failed in the last 2 minutes, or in 5 if those had none. A caller who left after 10 s "
            "without output counts, and a caller's own mistake does not.",
            "percentunit",
            (Query(_at_gateways(_now(_failed)), "failed"), Query(_gateway_down(), "gateways")),
            PanelKind.NUMBER,
            steps=(*_FROM_ZERO, (0.01, "orange"), (0.05, "red")),
            states=(GATEWAY_DOWN,),
            details="queues",
            decimals=1,
            no_data_text="nobody was served",
            width=6,
            height=4,
        ),
        Panel(
            "Mean TTFT",
            "Mean time to first token, from a request's arrival at a gateway, in the same window. An unstreamed one counts until its "
            "prefill ended, and one that gave up before its first token counts with its whole wait.",
            "s",
            (Query(_at_gateways(_now(_ttft)), "mean"),),
            PanelKind.NUMBER,
            steps=(*_FROM_ZERO, (5, "orange"), (30, "red")),
            details="queues",
            no_data_text=NO_REQUESTS,
            width=6,
            height=4,
        ),
        Panel(
            "Queued requests",
            "Requests that wait now: in a scheduler, at a worker, in a model server, or for a retry. Background work is left out.",
            "short",
            # An empty queue has no series. The second metric shows that a scheduler or a worker is there to say so.
            (Query(f"{total('roost_queued_requests')} or 0 * max({_BACKGROUND})", "queued"),),
            PanelKind.NUMBER,
            steps=(*_FROM_ZERO, (10, "orange"), (100, "red")),
            details="queues",
            no_data_text="no scheduler is scraped",
            width=4,
            height=4,
        ),
        Panel(
            "Requests and token speed",
            "Clients' finished requests per second, and the mean speed of one response after its first token.",
            "reqps",
            (Query(rate(_REQUESTS, over=NOW), "requests"), Query(_now(_token_speed), "token speed", "suffix: tok/s")),
            PanelKind.NUMBER,
            steps=_FROM_ZERO[:1],
            details="queues",
            no_data_text=NO_REQUESTS,
            height=4,
            number=18,
        ),
        PROBLEMS,
        FIRING_ALERTS,
    ),
)
WAITS: Final = Row(
    "Where does their wait go?",
    (
        Panel(
            "Wait by phase",
            "Mean time of requests in queues, in their model's load, and in their prefill. A request counts when it ends.",
            "s",
            (Query(mean("roost_gateway_wait_seconds", "phase", filters=MODEL_FILTERS), "{{phase}}"),),
            is_stacked=True,
            details="queues",
            no_data_text=NO_REQUESTS,
            width=12,
        ),
        Panel(
            "Queued requests by place",
            "scheduler: no worker can start it yet. load, slot, kv_cache: its worker lacks that. engine: it waits inside vLLM or SGLang. "
            "retry: an attempt has failed.",
            "short",
            (Query(total("roost_queued_requests", "place", filters=MODEL_FILTERS), "{{place}}"),),
            is_stacked=True,
            details="queues",
            no_data_text="nothing waits",
            width=12,
        ),
    ),
)
PLACEMENT: Final = Row(
    "Which worker holds which model?",
    (
        Panel(
            "Models on workers",
            "A row for each model on each worker. Long bars are healthy. Short ones that alternate mean that models evict each other.",
            "short",
            (Query(named(maximum("roost_model_state", *TARGET, "model", filters=MODEL_FILTERS), "model"), "{{worker}}: {{model}}"),),
            PanelKind.TIMELINE,
            states=((1, "asleep", "blue"), (2, "loading", "orange"), (3, "ready", "green")),
            details="control",
            no_data_text="no model is loaded",
            width=24,
            height=10,
        ),
    ),
)
CACHES: Final = Row(
    "How often is the model loaded, and how much of the prompt cached?",
    (
        Panel(
            "Model cache hit rate",
            "Share of requests whose model was already loaded. The others waited for a load.",
            "percentunit",
            (Query(model_hit_rate(filters=MODEL_FILTERS), "hit rate"),),
            details="cache",
            maximum=1,
            no_data_text="no requests",
        ),
        Panel(
            "Time spent loading",
            "Share of each worker's time in which it loads a model. If this stays high, its models do not fit in its memory.",
            "percentunit",
            (Query(named(rate("roost_loading_seconds_total", *TARGET)), "{{worker}}"),),
            details="cache",
            maximum=1,
        ),
        Panel(
            "Prompt cache hit rate",
            "Share of prompt tokens that were not computed again. Chats and agents should be near 1.",
            "percentunit",
            (Query(prompt_hit_rate(filters=MODEL_FILTERS), "hit rate"),),
            details="cache",
            maximum=1,
            no_data_text=NO_PROMPTS,
        ),
    ),
)
CAPACITY: Final = Row(
    "Do I need another machine?",
    (
        Panel(
            "Workers live and wanted",
            "Add a machine if more are wanted than live. A coordinator estimates that from the recent peak of work and of models in use.",
            "short",
            (Query(maximum("roost_workers", where='liveness="live"'), "live"), Query(maximum("roost_workers_wanted"), "wanted")),
            dashed="wanted",
            details="control",
            decimals=0,
            no_data_text="no scheduler is scraped",
            width=12,
        ),
        Panel(
            "Utilisation by worker",
            "Mean utilisation of its GPUs, or without any, the share of its slots in use. If all are near 1, add a machine.",
            "percentunit",
            (Query(named(maximum("roost_gpu_utilization_ratio", *TARGET)), "{{worker}}"),),
            details="control",
            maximum=1,
            width=12,
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "overview",
    "Roost overview",
    "What clients feel, where their wait goes, and whether the cluster is large enough.",
    (SERVED, WAITS, PLACEMENT, CACHES, CAPACITY),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
