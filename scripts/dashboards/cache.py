"""The caches dashboard: why models are loaded again, and why prompts are computed again."""

from typing import Final

from dashboards.expressions import MODEL_FILTERS, TARGET, maximum, mean, named, nonzero_rate, rate, total
from dashboards.overview import ANNOTATIONS, MODEL, NO_PROMPTS, PROCESSES, model_hit_rate, prompt_hit_rate
from dashboards.panels import Dashboard, Panel, Query, Row

_ON_GPU: Final = 'pool!="host"'


def _by_gpu(metric: str) -> str:
    return named(total(metric, *TARGET, "pool", where=_ON_GPU), "pool")


MODELS: Final = Row(
    "Model cache",
    (
        Panel(
            "Model cache hit rate by model",
            "A model far below the others is requested too rarely to stay loaded, or has too few replicas.",
            "percentunit",
            (Query(model_hit_rate("model", filters=MODEL_FILTERS), "{{model}}"),),
            maximum=1,
            no_data_text="no requests",
        ),
        Panel(
            "Loads by model",
            "Finished loads per second. `roost models show MODEL` says why one has failed.",
            "ops",
            (Query(nonzero_rate("roost_model_loads_total", "model", "result", filters=MODEL_FILTERS), "{{model}} {{result}}"),),
            is_stacked=True,
            no_data_text="no loads",
        ),
        Panel(
            "Unloads by reason",
            "Unloads per second. `roost models history` lists each one, with the model that it made room for.",
            "ops",
            (Query(nonzero_rate("roost_model_unloads_total", "reason", filters=MODEL_FILTERS), "{{reason}}"),),
            is_stacked=True,
            no_data_text="no unloads",
        ),
        Panel(
            "Load time by model",
            "Mean duration of the loads that finished in the last hour. That is what a miss costs.",
            "s",
            (Query(mean("roost_model_load_seconds", "model", filters=MODEL_FILTERS, over="1h"), "{{model}}"),),
            no_data_text="no loads",
        ),
        Panel(
            "Agents' holds",
            "Agents in the middle of a task, for which a model is kept loaded. Requests for other models may wait for them.",
            "short",
            (Query(total("roost_agent_holds", "model", filters=MODEL_FILTERS), "{{model}}"),),
            no_data_text="no agents",
        ),
        Panel(
            "Downloads",
            "Bytes received by each running download or copy, and its final size (dashed). A flat line is a stalled or converting one.",
            "decbytes",
            tuple(
                Query(named(total(metric, *TARGET, "model", filters=MODEL_FILTERS), "model"), legend)
                for metric, legend in (
                    ("roost_fetch_received_bytes", "{{worker}}: {{model}}"),
                    ("roost_fetch_size_bytes", "{{worker}}: {{model}} size"),
                )
            ),
            dashed=" size$",
            no_data_text="no download",
        ),
        Panel(
            "Model memory by worker",
            "Memory of the loaded models, and each worker's budget (dashed). Full is normal while the hit rate is high.",
            "decbytes",
            (
                Query(named(total("roost_cache_bytes", *TARGET)), "{{worker}}"),
                Query(named(total("roost_cache_capacity_bytes", *TARGET)), "{{worker}} budget"),
            ),
            dashed="budget$",
            width=12,
        ),
        Panel(
            "Model memory by GPU",
            "Memory of the models on each GPU, and its budget (dashed). The budget shrinks when other programs take memory.",
            "decbytes",
            (
                Query(_by_gpu("roost_pool_used_bytes"), "{{worker}} {{pool}}"),
                Query(_by_gpu("roost_pool_capacity_bytes"), "{{worker}} {{pool}} budget"),
            ),
            dashed="budget$",
            no_data_text="no GPU",
            width=12,
        ),
    ),
)
PROMPTS: Final = Row(
    "Prompt cache",
    (
        Panel(
            "Prompt cache hit rate by model",
            "Share of prompt tokens that came from a KV cache. vLLM counts them only with --enable-prompt-tokens-details.",
            "percentunit",
            (Query(prompt_hit_rate("model", filters=MODEL_FILTERS), "{{model}}"),),
            maximum=1,
            no_data_text=NO_PROMPTS,
        ),
        Panel(
            "Prompt cache misses by reason",
            "Requests per second that computed tokens again, on llama.cpp. changed: the client has changed an earlier part of its prompt. "
            "docs/concepts/conversations.md explains the others.",
            "reqps",
            (Query(nonzero_rate("roost_prompt_cache_misses_total", "model", "reason", filters=MODEL_FILTERS), "{{model}} {{reason}}"),),
            is_stacked=True,
            no_data_text="no misses",
        ),
        Panel(
            "Saved conversations",
            "Events per second. Each failure, eviction or restore that was not reused costs one prefill. See --conversation-disk.",
            "ops",
            (Query(nonzero_rate("roost_conversation_events_total", "event"), "{{event}}"),),
            is_stacked=True,
            no_data_text="none saved",
        ),
        Panel(
            "KV cache fill",
            "Share of each replica's KV cache that running requests take. Near 1, further requests wait and running ones pause.",
            "percentunit",
            (
                Query(
                    named(maximum("roost_kv_cache_fill_ratio", *TARGET, "model", filters=MODEL_FILTERS), "model"), "{{worker}}: {{model}}"
                ),
            ),
            maximum=1,
            no_data_text="no server states it",
            width=12,
        ),
        Panel(
            "Waits for the KV cache",
            "On llama.cpp: pauses of running responses per second, and the mean number of tool calls that are held back. Both ask for "
            "more --memory.",
            "short",
            (
                Query(rate("roost_response_pauses_total", filters=MODEL_FILTERS), "pauses"),
                Query(rate("roost_tool_call_held_seconds_total", filters=MODEL_FILTERS), "held tool calls"),
            ),
            width=12,
        ),
    ),
)

SLEEPERS: Final = Row(
    "Sleeping servers",
    (
        Panel(
            "Sleepers by where their weights are",
            "Weights on disk wake slowly, and more RAM would keep them in the page cache. A parked sleeper holds no GPU memory.",
            "short",
            (Query(total("roost_sleepers", "weights", "parked"), "{{weights}}, parked: {{parked}}"),),
            is_stacked=True,
            width=12,
        ),
        Panel(
            "What sleepers take",
            "The RAM of their processes, their weights' files, and what they keep on GPUs. Only these limit their number.",
            "bytes",
            (Query(total("roost_sleeper_bytes", "resource"), "{{resource}}"),),
            width=12,
        ),
        Panel(
            "Wake time",
            "The mean time from asleep to ready, by where the weights were. It should be far below the load time.",
            "s",
            (Query(mean("roost_wake_seconds", "weights", "parked"), "{{weights}}, parked: {{parked}}"),),
            no_data_text="no wakes",
            width=12,
        ),
        Panel(
            "Failed sleep steps",
            "Failures per second. A failure can cost a new start of the server, and the worker's log says why.",
            "ops",
            (Query(nonzero_rate("roost_sleep_failures_total", "step"), "{{step}}"),),
            no_data_text="no failures",
            width=12,
        ),
    ),
)

DASHBOARD: Final = Dashboard(
    "cache",
    "Roost model cache and prompt cache",
    "Why models are loaded again, and why prompts are computed again.",
    (MODELS, PROMPTS, SLEEPERS),
    (*PROCESSES, MODEL),
    ANNOTATIONS,
)
