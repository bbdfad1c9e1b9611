"""The requests dashboard: who fails and who waits, by model and tenant."""

from typing import Final

from dashboards.expressions import FAILED, MODEL_FILTERS, maximum, mean, nonzero_rate, quantile, rate, total
from dashboards.overview import ANNOTATIONS, MODEL, NO_REQUESTS, PROCESSES
from dashboards.panels import Dashboard, Panel, Query, Row

ERRORS: Final = Row(
    "Errors",
    (
        Panel(
            "Requests by outcome",
            "Clients' requests per second. rejected: the caller's mistake or limit. cancelled: the client left.",
            "reqps",
            (Query(nonzero_rate("roost_gateway_model_requests_total", "outcome", filters=MODEL_FILTERS), "{{outcome}}"),),
            is_stacked=True,
            no_data_text=NO_REQUESTS,
        ),
        Panel(
            "Failed requests by model",
            "`roost logs MODEL` has its server's errors, and `roost requests --outcome failed` each request's.",
            "reqps",
            (
                Query(
                    nonzero_rate("roost_gateway_model_requests_total", "model", where='outcome="failed"', filters=MODEL_FILTERS),
                    "{{model}}",
                ),
            ),
            is_stacked=True,
            no_data_text="none failed",
        ),
        Panel(
            "Failed requests by reason",
            "The error that the client got. docs/reference/grpc.md explains each.",
            "reqps",
            (Query(nonzero_rate("roost_gateway_requests_total", "result", where=FAILED), "{{result}}"),),
            is_stacked=True,
            no_data_text="none failed",
        ),
    ),
)
LATENCY: Final = Row(
    "Latency",
    (
        Panel(
            "Time to first token",
            "From a request's arrival at a gateway, with any queue, load and retry. The quantiles are estimates from buckets.",
            "s",
            tuple(Query(quantile(each, "roost_gateway_first_token_seconds"), f"p{each * 100:g}") for each in (0.5, 0.95)),
            dashed="p95",
            no_data_text=NO_REQUESTS,
        ),
        Panel(
            "Wait by model",
            "Mean time of requests in queues, in their model's load, and in their prefill.",
            "s",
            (Query(mean("roost_gateway_wait_seconds", "model", "phase", filters=MODEL_FILTERS), "{{model}} {{phase}}"),),
            no_data_text=NO_REQUESTS,
        ),
        Panel(
            "Queued requests by model",
            "Requests that wait now, anywhere in the cluster.",
            "short",
            (Query(total("roost_queued_requests", "model", filters=MODEL_FILTERS), "{{model}}"),),
            is_stacked=True,
            no_data_text="nothing waits",
        ),
    ),
)
TENANTS: Final = Row(
    "Tenants",
    (
        Panel(
            "Queued requests by tenant",
            "One tenant with most of the queue is a flood. Callers without a tenant count as others.",
            "short",
            (Query(total("roost_queued_requests", "tenant", filters=MODEL_FILTERS), "{{tenant}}"),),
            is_stacked=True,
            no_data_text="nothing waits",
        ),
        Panel(
            "Wait by tenant",
            "Mean time of requests in queues and loads. During a flood, only the flooding tenant should wait long.",
            "s",
            (Query(mean("roost_gateway_tenant_wait_seconds", "tenant"), "{{tenant}}"),),
            no_data_text=NO_REQUESTS,
        ),
        Panel(
            "Requests by tenant",
            "Finished requests per second. tenant_limit and quota_exceeded are rejections for the tenant's or key's own limits.",
            "reqps",
            (Query(nonzero_rate("roost_gateway_tenant_requests_total", "tenant", "result"), "{{tenant}} {{result}}"),),
            is_stacked=True,
            no_data_text=NO_REQUESTS,
        ),
        Panel(
            "Tokens by tenant",
            "Prompt and output tokens per second, counted when their request ends. `roost usage` has the totals by key.",
            "short",
            (Query(rate("roost_gateway_usage_tokens_total", "tenant", where='kind!="cached"', filters=MODEL_FILTERS), "{{tenant}}"),),
            is_stacked=True,
            no_data_text=NO_REQUESTS,
            width=12,
        ),
        Panel(
            "Quota used by tenant",
            "The fullest daily or monthly quota of the tenant's keys. At 1, that key is rejected. `roost api-keys list` names it.",
            "percentunit",
            (Query(maximum("roost_gateway_quota_used_ratio", "tenant"), "{{tenant}}"),),
            no_data_text="no key has a quota",
            width=12,
        ),
    ),
)
INTERRUPTIONS: Final = Row(
    "Background work and failover",
    (
        Panel(
            "Background requests",
            "Background requests that wait in a scheduler, and those that a worker has taken. The other queues leave them out.",
            "short",
            (Query(total("roost_decider_background_queued"), "in a scheduler"), Query(total("roost_background_requests"), "on a worker")),
        ),
        Panel(
            "Interrupted responses",
            "Per second. resumed: a stream went on at another worker, after a crash or a drain. preempted: background work gave way.",
            "ops",
            (Query(rate("roost_gateway_resumes_total"), "resumed"), Query(rate("roost_preemptions_total"), "preempted")),
        ),
        Panel(
            "Rejections by the schedulers",
            "Attempts per second, also of clients that bypass the gateways. A gateway retries some, so its clients see fewer.",
            "ops",
            (Query(nonzero_rate("roost_refusals_total", "reason"), "{{reason}}"),),
            is_stacked=True,
            no_data_text="no rejections",
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "queues",
    "Roost requests and tenants",
    "Who fails and who waits, by model and tenant.",
    (ERRORS, LATENCY, TENANTS, INTERRUPTIONS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
