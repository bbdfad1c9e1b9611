"""The workers and processes dashboard: the hardware, which worker is slow, and whether Roost's own processes are well."""

from typing import Final

from dashboards.expressions import (
    MODEL_FILTERS,
    TARGET,
    increase,
    labelled,
    maximum,
    mean,
    named,
    nonzero_rate,
    quantile,
    rate,
    selector,
    total,
)
from dashboards.overview import ANNOTATIONS, MODEL, PROCESSES
from dashboards.panels import Dashboard, Panel, PanelKind, Query, Row
from dashboards.problems import DEAD_WORKERS

_ALIVE: Final = selector("roost_gossip_members", 'status="alive"')
_NO_SIDECARS: Final = "no sidecars"
_REPLICA: Final = ("pool", "model", "replica")
# A worker without GPUs has no pools.
_PLANNED: Final = f"{total('roost_pool_used_bytes', *TARGET, 'pool')} or {labelled(total('roost_cache_bytes', *TARGET), 'pool', 'host')}"
_RESTARTS: Final = f"changes({selector('process_start_time_seconds')}[10m]) and on ({', '.join(TARGET)}) roost_build_info"
_CRASHES: Final = increase("roost_model_unloads_total", *TARGET, "model", where='reason="crashed"', filters=MODEL_FILTERS, over="10m")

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
HARDWARE: Final = Row(
    "Hardware",
    (
        Panel(
            "Replicas by device",
            "A row for each replica on each of its GPUs, or on the host if it has none.",
            "short",
            (
                Query(
                    named(maximum("roost_replica_state", *TARGET, *_REPLICA, filters=MODEL_FILTERS), *_REPLICA),
                    "{{worker}} {{pool}}: {{model}} #{{replica}}",
                ),
            ),
            PanelKind.TIMELINE,
            states=((1, "asleep", "blue"), (2, "loading", "orange"), (3, "ready", "green"), (4, "overdue", "red")),
            no_data_text="no replica is reported",
            width=24,
            height=12,
        ),
        Panel(
            "Planned and measured memory",
            "What Roost counts for the models (dashed), and what is in use. A GPU's use includes other programs. The host's is the "
            "resident memory of the worker and its servers. Use far above the plan ends in a killed server.",
            "decbytes",
            (
                Query(named(maximum("roost_pool_measured_bytes", *TARGET, "pool"), "pool"), "{{worker}} {{pool}}"),
                Query(named(_PLANNED, "pool"), "{{worker}} {{pool}} planned"),
            ),
            dashed="planned$",
            width=12,
        ),
        Panel(
            "CPU by worker",
            "Cores that the worker and its model servers keep busy. Utilisation by GPU has the same for GPUs.",
            "suffix: cores",
            (Query(named(rate("roost_host_cpu_seconds_total", *TARGET)), "{{worker}}"),),
            width=12,
        ),
        Panel(
            "Free disk",
            "Free space in each worker's models folder. A download needs its whole size.",
            "decbytes",
            (Query(named(maximum("roost_disk_free_bytes", *TARGET)), "{{worker}}"),),
        ),
        Panel(
            "Restarts",
            "Restarts of Roost's processes, and crashes of model servers, in the last 10 minutes.",
            "short",
            (
                Query(f"max by (instance) ({_RESTARTS}) > 0", "{{instance}}"),
                Query(f"{named(_CRASHES, 'model')} > 0", "{{worker}}: {{model}}"),
            ),
            decimals=0,
            no_data_text="no restarts",
        ),
        Panel(
            "Problems by worker",
            "When each worker was dead, silent or unreachable, had lost a GPU, or had an overdue load. The schedulers report this.",
            "short",
            (Query(f"clamp_max({maximum('roost_worker_problem', 'worker', 'problem')}, 1) or {DEAD_WORKERS}", "{{worker}}: {{problem}}"),),
            PanelKind.TIMELINE,
            states=((1, "problem", "red"),),
            no_data_text="none seen",
        ),
    ),
    number=100,
)

DASHBOARD: Final = Dashboard(
    "control",
    "Roost workers and processes",
    "What each GPU and machine holds, which worker is slow, and whether Roost's own processes are well.",
    (HARDWARE, WORKERS, PROCESSES_ROW, VIEWS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
