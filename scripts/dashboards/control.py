"""The workers and processes dashboard: which worker is slow, and whether Roost's own processes are well."""

from __future__ import annotations

from typing import Final

from dashboards.expressions import MODEL_FILTERS, TARGET, maximum, mean, named, nonzero_rate, quantile, rate, selector, total
from dashboards.overview import ANNOTATIONS, MODEL, PROCESSES
from dashboards.panels import Dashboard, Panel, Query, Row

_ALIVE: Final = selector("roost_gossip_members", 'status="alive"')
_NO_SIDECARS: Final = "no sidecars"

WORKERS: Final = Row(
    "Workers",
    (
        Panel(
            "Time per token by worker",
            "Mean time between a response's tokens. Compare workers with the same model and hardware. It grows with their load.",
            "s",
            (
                Query(
                    named(mean("roost_time_per_output_token_seconds", *TARGET, "model", filters=MODEL_FILTERS), "model"),
                    "{{worker}}: {{model}}",
                ),
            ),
            no_data_text="no requests",
        ),
        Panel(
            "Tokens by worker",
            "Generated tokens per second. A worker that is slow although it generates little is not merely busy.",
            "suffix: tok/s",
            (Query(named(rate("roost_tokens_generated_total", *TARGET, filters=MODEL_FILTERS)), "{{worker}}"),),
            no_data_text="no requests",
        ),
        Panel(
            "Utilisation by GPU",
            "Share of the time in which each GPU computes, for any program. One busy GPU beside idle ones holds the hot models.",
            "percentunit",
            (Query(named(maximum("roost_pool_utilization_ratio", *TARGET, "pool"), "pool"), "{{worker}} {{pool}}"),),
            maximum=1,
            no_data_text="no GPU",
        ),
    ),
)
PROCESSES_ROW: Final = Row(
    "Processes",
    (
        Panel(
            "Workers by liveness",
            "According to the schedulers. Suspect workers get no new requests. `roost state` names them.",
            "short",
            (Query(maximum("roost_workers", "liveness"), "{{liveness}}"),),
            decimals=0,
        ),
        Panel(
            "Processes by version",
            "The processes that are scraped. A line that drops is a process that is down. Two versions are normal only during an upgrade.",
            "short",
            (Query(f"count by (service, version) ({selector('roost_build_info')})", "{{service}} {{version}}"),),
            decimals=0,
        ),
        Panel(
            "Event-loop lag",
            "p99 delay of timers, by kind of process. Reports and tokens are delayed as much; above 0.1 s, a process is short of CPU.",
            "s",
            (Query(quantile(0.99, "roost_event_loop_lag_seconds", "job"), "{{job}}"),),
        ),
        Panel(
            "Database failing",
            "1 while a coordinator cannot use its database. `roost doctor` gives the error.",
            "short",
            (Query(maximum("roost_database_failing", "instance"), "{{instance}}"),),
            decimals=0,
            maximum=1,
            no_data_text="no coordinator",
        ),
        Panel(
            "Usage records waiting",
            "Records that gateways and workers keep on disk until the database takes them. A full spool loses records.",
            "decbytes",
            (Query(total("roost_records_spooled_bytes"), "waiting"),),
        ),
        Panel(
            "Decisions by scheduler",
            "Requests placed per second. Beside a coordinator, sidecars decide only while it is down.",
            "reqps",
            (Query(nonzero_rate("roost_decisions_total", "instance"), "{{instance}}"),),
            is_stacked=True,
            no_data_text="no requests",
        ),
    ),
)
VIEWS: Final = Row(
    "The schedulers' views",
    (
        Panel(
            "Age of reports",
            "The coordinator's oldest report of a live worker, and the sidecars' p99. Above 3 s and 15 s, their decisions are unreliable.",
            "s",
            (
                Query(maximum("roost_report_age_seconds"), "coordinator"),
                Query(maximum("roost_gossip_view_age_seconds", where='stat="p99"'), "sidecars"),
            ),
        ),
        Panel(
            "Members alive",
            "The most and the fewest live members that a sidecar knows. If they differ for long, the network is partitioned.",
            "short",
            (Query(f"max({_ALIVE})", "most"), Query(f"min({_ALIVE})", "fewest")),
            dashed="fewest",
            decimals=0,
            no_data_text=_NO_SIDECARS,
        ),
        Panel(
            "Gossip drops by reason",
            "Drops per second. wrong_key and wrong_cluster mean a misconfigured or foreign sender; skewed means clock skew.",
            "ops",
            (Query(nonzero_rate("roost_gossip_drops_total", "reason"), "{{reason}}"),),
            is_stacked=True,
            no_data_text="nothing was dropped",
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "control",
    "Roost workers and processes",
    "Which worker is slow, and whether Roost's own processes are well.",
    (WORKERS, PROCESSES_ROW, VIEWS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
