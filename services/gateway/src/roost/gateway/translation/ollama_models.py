"""Describe the cluster's models as Ollama's /api/tags, /api/ps and /api/show do. No IO.

Clients require some fields that the gateway does not know, such as dates. Those have fixed values.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, repeat
from typing import Final

from roost.client import ModelSnapshot
from roost.cluster.model_spec import GGUF_ENGINES, LLAMA_SERVER, MAX_IDLE_S, may_have_http_server
from roost.cluster.models.listing import shown_names
from roost.cluster.models.request_settings import MAX_TOKENS_FIELDS
from roost.cluster.worker_state import CatalogueModel
from roost.gateway.translation.to_chat import Json
from roost.v1.admin_pb2 import DescribeModelResponse

_UNKNOWN_TIME: Final = "0001-01-01T00:00:00Z"  # Go's zero time, which Ollama's CLI shows as "Never"
_NO_EXPIRY: Final = "2200-01-01T00:00:00Z"  # shown as "Forever"; a past time would be shown as "Stopping"
_FAMILY: Final = "roost"


def tags(models: Iterable[ModelSnapshot]) -> Iterator[Json]:
    """Yield the entries of Ollama's /api/tags (list models): one for each model, each chosen alias, and each of Ollama's hub names."""
    for snapshot in models:
        hub_names = [alias for alias in snapshot.model.aliases if alias.startswith("hf.co/")]
        for name in dict.fromkeys([*shown_names(snapshot.model), *hub_names]):
            yield {**_entry(snapshot, name), "modified_at": _UNKNOWN_TIME}


def loaded(models: Iterable[ModelSnapshot]) -> list[ModelSnapshot]:
    """Return the models that are loaded on any worker. A variant shares its model's load, so it is left out unless that is."""
    ready = {snapshot.model.name: snapshot for snapshot in models if snapshot.ready_on}
    return [snapshot for snapshot in ready.values() if not (snapshot.model.is_variant and snapshot.model.base in ready)]


def running(models: Sequence[ModelSnapshot], descriptions: Sequence[DescribeModelResponse], now: float) -> Json:
    """Build the /api/ps response. `now` is Unix time, and the sizes are those of one replica in memory."""
    entries = []
    for snapshot, description in zip(models, chain(descriptions, repeat(DescribeModelResponse())), strict=False):
        has_end = description.HasField("unloads_in_s") and description.unloads_in_s < MAX_IDLE_S
        expires_at = datetime.fromtimestamp(now + description.unloads_in_s, UTC).isoformat() if has_end else _NO_EXPIRY
        size_bytes = description.memory_bytes or snapshot.model.size_bytes
        memory = {"size": size_bytes, "size_vram": description.gpu_bytes, "context_length": snapshot.model.context_tokens}
        loss = {"gpu_problem": description.gpu_problem} if description.gpu_problem else {}
        count = {"replicas": snapshot.replicas} if snapshot.replicas > 1 else {}
        entries.append({**_entry(snapshot, snapshot.model.name), **memory, **count, **loss, "expires_at": expires_at})
    return {"models": entries}


def show(snapshot: ModelSnapshot, description: DescribeModelResponse) -> Json:
    """Build the /api/show response for one model. Clients find the context length under `<general.architecture>.context_length`."""
    model = snapshot.model
    settings = {each.key: json.loads(each.value_json) for each in description.settings}
    architecture = description.architecture or _FAMILY
    context = {f"{each}.context_length": model.context_tokens for each in (architecture, _FAMILY) if model.context_tokens}
    return {
        "modelfile": "",
        "parameters": "\n".join(_parameter_lines(settings)),
        "template": "",
        **({"system": settings["request.system"]} if "request.system" in settings else {}),
        "details": {
            **_details(snapshot),
            "family": architecture,
            "families": [architecture],
            "quantization_level": description.quantization,
        },
        "model_info": {"general.architecture": architecture, "general.basename": model.name, **context},
        "capabilities": [] if description.is_reranker else _capabilities(model),
        "modified_at": _UNKNOWN_TIME,
    }


def _capabilities(model: CatalogueModel) -> list[str]:
    if model.cannot_generate:
        return ["embedding"]
    has_tools = bool(model.engine) and may_have_http_server(model.engine) and not model.lacks_tools
    is_adapter = model.base and not model.is_variant
    has_vision = model.engine == LLAMA_SERVER and not model.lacks_pictures and not is_adapter  # of others it is unknown
    abilities = {"completion": True, "tools": has_tools, "vision": has_vision, "thinking": model.can_think}
    return [name for name, is_able in abilities.items() if is_able]


def _parameter_lines(settings: Json) -> Iterator[str]:
    """Yield the values that a model's settings give to a request, as a Modelfile's parameters."""
    parameters = {"num_ctx": settings["limits.context_tokens"]} if "limits.context_tokens" in settings else {}
    for key, value in settings.items():
        if key.startswith(("request.defaults.", "request.forced.")):
            name = key.split(".", 2)[2]
            parameters["num_predict" if name in MAX_TOKENS_FIELDS else name] = value
    for name, values in parameters.items():
        for value in values if isinstance(values, list) else [values]:
            yield f"{name:<30} {json.dumps(value, ensure_ascii=False)}"


def _entry(snapshot: ModelSnapshot, name: str) -> Json:
    digest = hashlib.sha256(snapshot.model.name.encode()).hexdigest()  # an alias shares it, as a copy does in Ollama
    size_bytes = snapshot.model.file_bytes or snapshot.model.size_bytes
    return {"name": name, "model": name, "size": size_bytes, "digest": digest, "details": _details(snapshot)}


def _details(snapshot: ModelSnapshot) -> Json:
    file_format = "gguf" if snapshot.model.engine in GGUF_ENGINES else ""
    return {
        "parent_model": "",
        "format": file_format,
        "family": _FAMILY,
        "families": [_FAMILY],
        "parameter_size": "",
        "quantization_level": "",
    }
