"""The cache and placement dashboard: resident models, loads, evictions and scheduling decisions."""

from __future__ import annotations

from typing import Final

from dashboards.expressions import MODEL_FILTERS, maximum, nonzero_rate, quantile, rate, selector, share, total
from dashboards.overview import ANNOTATIONS, HIT_RATE, MODEL, PROCESSES
from dashboards.panels import Dashboard, Panel, PanelKind, Query, Row

MODELS: Final = Row(
    "Models",
    (
        Panel(
            "Cache hit rate",
            "Share of requests whose model was ready, across all models. Near 1 is good.",
            "percentunit",
            (Query(HIT_RATE, "hit rate"),),
            maximum=1,
        ),
        Panel(
            "Cache hit rate by model",
            "A model far below the others is requested too rarely to stay resident, or has too few replicas.",
            "percentunit",
            (
                Query(
                    share(
                        rate("roost_cache_lookups_total", "model", where='result="hit"', filters=MODEL_FILTERS),
                        rate("roost_cache_lookups_total", "model", filters=MODEL_FILTERS),
                    ),
                    "{{model}}",
                ),
            ),
            maximum=1,
        ),
        Panel(
            "Requests by model",
            "Requests per second by model. The most requested models should get memory first.",
            "ops",
            (Query(nonzero_rate("roost_cache_lookups_total", "model", filters=MODEL_FILTERS), "{{model}}"),),
            is_stacked=True,
        ),
        Panel(
            "Cold starts by model",
            "Requests per second that waited for a model load. miss: the request started the load; join: it was already running.",
            "ops",
            (
                Query(
                    nonzero_rate("roost_cache_lookups_total", "model", "result", where='result!="hit"', filters=MODEL_FILTERS),
                    "{{model}} {{result}}",
                ),
            ),
            is_stacked=True,
        ),
        Panel(
            "Model load time",
            "Duration of the loads that finished in the last hour: p50 (solid) and p95 (dashed).",
            "s",
            (
                Query(
                    f"histogram_quantile(0.5, sum by (model, le) (increase(roost_model_load_seconds_bucket{{{MODEL_FILTERS}}}[1h]))) >= 0",
                    "p50 {{model}}",
                ),
                Query(
                    f"histogram_quantile(0.95, sum by (model, le) (increase(roost_model_load_seconds_bucket{{{MODEL_FILTERS}}}[1h]))) >= 0",
                    "p95 {{model}}",
                ),
            ),
            dashed="p95.*",
        ),
        Panel(
            "Loads by result",
            "Model loads per second. After a failure the model is in backoff on that worker; the worker's log has the cause.",
            "ops",
            (Query(nonzero_rate("roost_model_loads_total", "result", filters=MODEL_FILTERS), "{{result}}"),),
            is_stacked=True,
        ),
        Panel(
            "Prompt tokens reused and recomputed",
            "Prompt tokens per second, by the model servers' own count. Chats and agents should reuse most of theirs.",
            "short",
            (Query(nonzero_rate("roost_prefill_tokens_total", "result", filters=MODEL_FILTERS), "{{result}}"),),
            is_stacked=True,
            no_data_text="no server counts cached tokens",
        ),
        Panel(
            "Prompt reuse by model",
            "Share of prompt tokens that came from a KV cache. vLLM counts them only with --enable-prompt-tokens-details.",
            "percentunit",
            (
                Query(
                    share(
                        rate("roost_prefill_tokens_total", "model", where='result="reused"', filters=MODEL_FILTERS),
                        rate("roost_prefill_tokens_total", "model", filters=MODEL_FILTERS),
                    ),
                    "{{model}}",
                ),
            ),
            maximum=1,
            no_data_text="no server counts cached tokens",
        ),
    ),
)
MEMORY: Final = Row(
    "Memory",
    (
        Panel(
            "Cache bytes by worker",
            "Memory used by resident models, and each worker's budget (dashed).",
            "decbytes",
            (
                Query(total("roost_cache_bytes", "instance"), "{{instance}}"),
                Query(total("roost_cache_capacity_bytes", "instance"), "{{instance}} budget"),
            ),
            dashed="budget$",
        ),
        Panel(
            "Saved conversations by worker",
            "Disk space of the KV caches that workers have saved. At --conversation-disk, the least recently used are dropped.",
            "decbytes",
            (Query(total("roost_saved_conversation_bytes", "instance"), "{{instance}}"),),
        ),
        Panel(
            "Conversation saves and restores",
            "Events per second. Each failure, eviction or restore that was not reused costs one prefill.",
            "ops",
            (Query(nonzero_rate("roost_conversation_events_total", "event"), "{{event}}"),),
            is_stacked=True,
            no_data_text="none saved",
        ),
        Panel(
            "Resident models by phase",
            "Loading models use memory too. Many simultaneous loads mean that popularity shifted or memory is too small.",
            "short",
            (Query(total("roost_resident_models", "phase"), "{{phase}}"),),
            is_stacked=True,
        ),
        Panel(
            "Evictions by model",
            "Evictions per second. Repeated evictions of one model mean that it is still in demand.",
            "ops",
            (Query(nonzero_rate("roost_evictions_total", "model", filters=MODEL_FILTERS), "{{model}}"),),
            is_stacked=True,
        ),
        Panel(
            "Unloads by reason",
            "Unloads per second. `roost models history` lists each one, with the model that it made room for.",
            "ops",
            (Query(nonzero_rate("roost_model_unloads_total", "reason", filters=MODEL_FILTERS), "{{reason}}"),),
            is_stacked=True,
            no_data_text="no unloads",
            width=24,
        ),
    ),
)
_ON_GPU: Final = 'pool!="host"'
_EACH_POOL: Final = "{{instance}} {{pool}}"
GPUS: Final = Row(
    "GPUs",
    (
        Panel(
            "Memory by GPU",
            "Memory of the models on each GPU, and its budget (dashed). The budget shrinks when other programs take memory.",
            "decbytes",
            (
                Query(total("roost_pool_used_bytes", "instance", "pool", where=_ON_GPU), _EACH_POOL),
                Query(total("roost_pool_capacity_bytes", "instance", "pool", where=_ON_GPU), f"{_EACH_POOL} budget"),
            ),
            dashed="budget$",
            no_data_text="no GPU",
        ),
        Panel(
            "Utilisation by GPU",
            "Share of the time in which each GPU computes, for any program. One busy GPU beside idle ones holds the hot models.",
            "percentunit",
            (Query(maximum("roost_pool_utilization_ratio", "instance", "pool"), _EACH_POOL),),
            maximum=1,
            no_data_text="no GPU",
        ),
        Panel(
            "Models by GPU",
            "Memory of each model on each GPU. A model that spans several GPUs has a line for each.",
            "decbytes",
            (
                Query(
                    total("roost_pool_model_bytes", "instance", "pool", "model", where=_ON_GPU, filters=MODEL_FILTERS),
                    _EACH_POOL + " {{model}}",
                ),
            ),
            no_data_text="no model on a GPU",
        ),
        Panel(
            "Other programs' memory by GPU",
            "GPU memory that belongs to no model of the worker, including the driver's own. Roost does not place models in it.",
            "decbytes",
            (Query(total("roost_pool_other_bytes", "instance", "pool"), _EACH_POOL),),
            no_data_text="no GPU",
        ),
        Panel(
            "Host memory of GPU workers",
            "Host memory of the models, and its budget (dashed). It holds CPU models and the layers that did not fit on a GPU.",
            "decbytes",
            (
                Query(total("roost_pool_used_bytes", "instance", where='pool="host"'), "{{instance}}"),
                Query(total("roost_pool_capacity_bytes", "instance", where='pool="host"'), "{{instance}} budget"),
            ),
            dashed="budget$",
            no_data_text="no GPU",
        ),
        Panel(
            "GPU memory of the cluster",
            "Totals as the schedulers see them. A one-GPU model larger than largest_free needs an eviction, however much is free in all.",
            "decbytes",
            (Query(maximum("roost_cluster_gpu_bytes", "kind"), "{{kind}}"),),
            dashed="capacity",
            no_data_text="no GPU",
        ),
    ),
)
TIERS: Final = Row(
    "Storage tiers",
    (
        Panel(
            "Models by storage tier",
            "Replicas that are ready, asleep, downloaded to disk or being fetched, and loaded adapters. A model can be ready and on disk.",
            "short",
            (Query(total("roost_tier_models", "tier"), "{{tier}}"),),
        ),
        Panel(
            "Bytes by storage tier",
            "Memory of ready and sleeping models, and file size of downloaded models and running fetches.",
            "decbytes",
            (Query(total("roost_tier_bytes", "tier"), "{{tier}}"),),
        ),
        Panel(
            "Downloaded models by worker",
            "File size of the downloaded models on each worker's disk, except those that are asleep.",
            "decbytes",
            (Query(total("roost_tier_bytes", "instance", where='tier="disk"'), "{{instance}}"),),
        ),
        Panel(
            "Fetch progress",
            "Bytes received by each running download or copy, and its final size (dashed). A flat line is a stalled or converting fetch.",
            "decbytes",
            (
                Query(total("roost_fetch_received_bytes", "instance", "model", filters=MODEL_FILTERS), "{{instance}} {{model}}"),
                Query(total("roost_fetch_size_bytes", "instance", "model", filters=MODEL_FILTERS), "{{instance}} {{model}} size"),
            ),
            dashed=" size$",
            no_data_text="no fetch",
        ),
        Panel(
            "Fetch speed",
            "Each worker's smoothed speed of finished fetches from the hub and from other workers. Schedulers price fetches with it.",
            "Bps",
            (Query(maximum("roost_fetch_bytes_per_second", "instance", "source"), "{{instance}} {{source}}"),),
            no_data_text="no fetch",
        ),
        Panel(
            "Wake time by model",
            "Smoothed time from asleep to ready on the slowest worker. Sleep pays off if this is far below the load time.",
            "s",
            (Query(maximum("roost_model_wake_seconds", "model", filters=MODEL_FILTERS), "{{model}}"),),
            no_data_text="no model has woken",
        ),
    ),
)
PLACEMENT: Final = Row(
    "Placement",
    (
        Panel(
            "Decisions by policy and action",
            "Scheduling decisions per second by action: serve, cold_start, or migrate (another model is moved out first).",
            "ops",
            (Query(nonzero_rate("roost_decisions_total", "policy", "action"), "{{policy}} {{action}}"),),
            is_stacked=True,
        ),
        Panel(
            "Rejections by reason",
            "Rejected requests per second. NO_WORKERS and NO_CAPACITY are cluster problems; UNKNOWN_MODEL is a client error.",
            "ops",
            (Query(nonzero_rate("roost_refusals_total", "reason"), "{{reason}}"),),
            is_stacked=True,
        ),
        Panel(
            "Reservations",
            "Decisions not yet reflected in a worker report. They spread bursts; steady growth means that reports are missing.",
            "short",
            (Query(total("roost_reservations", "instance"), "{{instance}}"),),
        ),
        Panel(
            "Decision time",
            "Time per scheduling decision, excluding RPC overhead. Microseconds are normal; milliseconds mean a saturated CPU.",
            "s",
            (Query(quantile(0.5, "roost_decision_seconds"), "p50"), Query(quantile(0.99, "roost_decision_seconds"), "p99")),
            dashed="p99",
        ),
        Panel(
            "Commands to workers",
            "Load, unload and drain commands per second from schedulers and operators, by result.",
            "ops",
            (Query(nonzero_rate("roost_commands_total", "command", "result"), "{{command}} {{result}}"),),
            is_stacked=True,
        ),
        Panel(
            "Cold start TTFT distribution",
            "Time from admission on the worker to the first token, for requests whose model was not ready.",
            "s",
            (Query(rate("roost_time_to_first_token_seconds_bucket", "le", where='cache!="hit"'), "{{le}}"),),
            PanelKind.HEATMAP,
        ),
        Panel(
            "Prewarmed models",
            "Models loaded ahead of demand in the last hour. used: requested in time; wasted: evicted before any request.",
            "short",
            (Query(f"sum by (result) (increase({selector('roost_prewarm_total')}[1h]))", "{{result}}"),),
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "cache",
    "Roost cache and placement",
    "Resident models, loads, evictions and scheduling decisions.",
    (MODELS, MEMORY, PLACEMENT, GPUS, TIERS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
