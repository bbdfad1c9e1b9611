"""A table of the load, unload and list endpoints of each kind of model server. `options.residency` in models.toml selects the kind."""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote

KEEP_ALIVE_S: Final = 60  # Ollama unloads a model this long after the worker's last renewal, so a killed worker leaves nothing behind
FOREVER_S: Final = 100 * 365 * 86_400  # Ollama reports no expiry as one in 292 years
OLLAMA_RUNNER_BYTES: Final = 64_000_000  # the process that runs a model, which Ollama leaves out of the model's size
ONLY_MODEL: Final = ""  # the key of the model in a server that holds just one


class Presence(enum.Enum):
    """Whether a server has a model in memory."""

    ABSENT = "absent"
    CHANGING = "changing"  # loading or unloading
    READY = "ready"
    FAILED = "failed"  # absent, and its last load failed


@dataclass(frozen=True, slots=True)
class ServerModelState:
    """What a server reports about one model. `size_bytes` and `context_tokens` are 0 if it does not report them."""

    presence: Presence = Presence.ABSENT
    size_bytes: int = 0
    context_tokens: int = 0
    why: str = ""  # of a failed load
    name: str = ""  # as the server spells it, if that differs from the key
    base: str = ""  # for a LoRA adapter, its base model
    expires_at: float | None = None  # the Unix time at which the server will unload it

    @property
    def has_memory(self) -> bool:
        return self.presence in (Presence.READY, Presence.CHANGING)


@dataclass(frozen=True, slots=True)
class ControlCall:
    """A model server API call, such as a load. `path` starts at the server's root. It is a JSON POST if it has a `body`, else a GET."""

    path: str
    body: Mapping[str, object] | None = None


@dataclass(frozen=True, slots=True)
class Query:
    """An HTTP call that lists a server's models, and the parser of its JSON response. `parse` raises LookupError, TypeError, ValueError."""

    call: ControlCall
    parse: Callable[[Any], Mapping[str, ServerModelState]]


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerEndpoints:
    """The HTTP endpoints with which one kind of model server, such as Ollama, loads, unloads and lists its models.

    - `load`: the calls that load a model. The next one is tried if the server rejects one with 400.
    - `query`: lists the models in memory; None if the server cannot report that.
    - `inventory`: lists every model that the server could load, with its size on disk; None for a server of one model.
    - `key`: maps a name in a request to the model's key in those lists.
    - `renew_s`: the load call is repeated at this interval to keep the model in memory; 0 if the server keeps it anyway.
    - `keep`: with `renew_s`, the calls that load a model for a given number of seconds.
    - `request_query`: appended to the URL of every inference request.
    - `truncates`: the server cuts a prompt that exceeds its context instead of rejecting it.
    - `needs`: what the server must be started with, for error messages.
    """

    load: Callable[[str], tuple[ControlCall, ...]]
    unload: Callable[[str], ControlCall]
    query: Query | None
    inventory: Query | None = None
    key: Callable[[str], str] = lambda name: name
    renew_s: float = 0.0
    keep: Callable[[str, int], tuple[ControlCall, ...]] | None = None
    request_query: str = ""
    truncates: bool = False
    needs: str


def _ollama_models(presence: Presence) -> Callable[[Any], Mapping[str, ServerModelState]]:
    def parse(listing: Any) -> Mapping[str, ServerModelState]:
        local = [model for model in listing["models"] or () if not model.get("remote_host")]
        return {
            _ollama_key(model["name"]): ServerModelState(
                presence,
                int(model["size"]) + OLLAMA_RUNNER_BYTES,
                int(model.get("context_length", 0)),
                name=model["name"],
                expires_at=datetime.fromisoformat(model["expires_at"]).timestamp() if model.get("expires_at") else None,
            )
            for model in local
        }

    return parse


def _ollama_load(model: str, keep_alive_s: int = KEEP_ALIVE_S) -> tuple[ControlCall, ...]:
    seconds = keep_alive_s if keep_alive_s < FOREVER_S else -1
    return tuple(ControlCall(path, {"model": model, "keep_alive": seconds}) for path in ("/api/generate", "/api/embed"))


def _ollama_key(name: str) -> str:
    """Normalise a model name for lookup in Ollama's lists: add ":latest" if it has no tag, and lower-case it, as Ollama ignores case."""
    return (name if ":" in name.rpartition("/")[2] else f"{name}:latest").lower()


def _router_models(listing: Any) -> Mapping[str, ServerModelState]:
    """Parse the model list of llama.cpp's router. Any request wakes a sleeping model, so its memory must stay reserved."""
    presences = {"loaded": Presence.READY, "sleeping": Presence.READY, "unloaded": Presence.ABSENT}
    models = {}
    for model in listing["data"]:
        status, meta = model["status"], model.get("meta") or {}
        presence = Presence.FAILED if status.get("failed") else presences.get(status["value"], Presence.CHANGING)
        why = f"its process exited with code {status.get('exit_code')}; see the router's log"
        models[model["id"]] = ServerModelState(presence, int(meta.get("size", 0)), int(meta.get("n_ctx", 0)), why)
    return models


def _repository_models(index: Any) -> Mapping[str, ServerModelState]:
    """Parse the model list of an Open Inference Protocol server, such as Triton. A model is in memory if any of its versions is."""
    presences = {"READY": Presence.READY, "LOADING": Presence.CHANGING, "UNLOADING": Presence.CHANGING}
    models: dict[str, ServerModelState] = {}
    for model in index:
        if not models.get(model["name"], ServerModelState()).has_memory:
            models[model["name"]] = ServerModelState(presences.get(model.get("state"), Presence.ABSENT))
    return models


_ROUTER_MODELS: Final = Query(ControlCall("/models"), _router_models)
_REPOSITORY_INDEX: Final = Query(ControlCall("/v2/repository/index", {}), _repository_models)

SERVER_ENDPOINTS: Final[Mapping[str, ServerEndpoints]] = {
    "ollama": ServerEndpoints(
        load=_ollama_load,
        keep=_ollama_load,
        unload=lambda model: ControlCall("/api/generate", {"model": model, "keep_alive": 0}),
        query=Query(ControlCall("/api/ps"), _ollama_models(Presence.READY)),
        inventory=Query(ControlCall("/api/tags"), _ollama_models(Presence.ABSENT)),
        key=_ollama_key,
        renew_s=KEEP_ALIVE_S / 4,
        truncates=True,
        needs="Ollama's API",
    ),
    "llama-router": ServerEndpoints(
        load=lambda model: (ControlCall("/models/load", {"model": model}),),
        unload=lambda model: ControlCall("/models/unload", {"model": model}),
        query=_ROUTER_MODELS,
        inventory=_ROUTER_MODELS,
        request_query="?autoload=false",  # or a request would make the router load and evict by itself
        needs="llama-server in router mode (--models-dir or --models-preset, without --model)",
    ),
    "open-inference": ServerEndpoints(
        load=lambda model: (ControlCall(f"/v2/repository/models/{quote(model, safe='')}/load", {}),),
        unload=lambda model: ControlCall(f"/v2/repository/models/{quote(model, safe='')}/unload", {}),
        query=_REPOSITORY_INDEX,
        inventory=_REPOSITORY_INDEX,
        needs="the model repository API (Triton: --model-control-mode=explicit)",
    ),
    "vllm-sleep": ServerEndpoints(
        load=lambda _: (ControlCall("/wake_up", {}),),
        unload=lambda _: ControlCall("/sleep?level=1", {}),  # level 2 discards the weights, and a plain wake-up then gives wrong text
        query=Query(
            ControlCall("/is_sleeping"),
            lambda state: {ONLY_MODEL: ServerModelState(Presence.ABSENT if state["is_sleeping"] else Presence.READY)},
        ),
        key=lambda _: ONLY_MODEL,
        needs="vLLM with --enable-sleep-mode and VLLM_SERVER_DEV_MODE=1",
    ),
    "sglang": ServerEndpoints(
        load=lambda _: (ControlCall("/resume_memory_occupation", {}),),
        unload=lambda _: ControlCall("/release_memory_occupation", {}),
        query=None,
        key=lambda _: ONLY_MODEL,
        needs="SGLang with --enable-memory-saver and --enable-weights-cpu-backup",
    ),
}
