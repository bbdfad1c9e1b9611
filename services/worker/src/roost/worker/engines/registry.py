"""Build the engines, keyed by the names used in the catalogue."""

from __future__ import annotations

import os
from collections.abc import Mapping

from roost.cluster.model_spec import LLAMA_SERVER, LLAMACPP, OPENAI, SIMULATED
from roost.worker.engines.interface import Engine
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.engines.llamacpp.engine import LlamaCppEngine
from roost.worker.engines.openai.engine import ContextListener, OpenAIEngine
from roost.worker.engines.process.model_process import DEFAULT_STALL_TIMEOUT_S
from roost.worker.engines.simulated import SimulatedEngine
from roost.worker.store.model_store import ModelStore


def build_engines(
    store: ModelStore,
    *,
    threads: int = 1,
    time_scale: float = 1.0,
    stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S,
    environment: Mapping[str, str] | None = None,
    on_context: ContextListener | None = None,
) -> Mapping[str, Engine]:
    """Create one engine of each kind, without loading or opening anything.

    `threads` is the default per llama.cpp model. `time_scale` multiplies simulated latencies (0.01 is 100 times faster). `environment`
    supplies API keys; None means the process environment. `on_context` receives the context lengths that remote servers list.
    """
    return {
        LLAMA_SERVER: LlamaServerEngine(store, threads=threads, stall_timeout_s=stall_timeout_s),
        LLAMACPP: LlamaCppEngine(store, threads=threads, stall_timeout_s=stall_timeout_s),
        OPENAI: OpenAIEngine(environment=os.environ if environment is None else environment, on_context=on_context),
        SIMULATED: SimulatedEngine(time_scale=time_scale),
    }
