"""Describe the cluster's models as Ollama's /api/tags, /api/ps and /api/show do. No IO.

The gateway knows no file dates, quantization or expiry times. Clients require those fields, so they have fixed values.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

from roost.client import ModelSnapshot
from roost.cluster.model_spec import LLAMA_SERVER, LLAMACPP, may_have_http_server
from roost.cluster.models.listing import shown_names
from roost.gateway.translation.to_chat import Json

_UNKNOWN_TIME: Final = "0001-01-01T00:00:00Z"  # Go's zero time, which Ollama's CLI shows as "Never"
_NO_EXPIRY: Final = "2200-01-01T00:00:00Z"  # shown as "Forever"; a past time would be shown as "Stopping"
_FAMILY: Final = "roost"


def tags(models: Iterable[ModelSnapshot]) -> Iterator[Json]:
    """Yield the entries of Ollama's /api/tags (list models): one for each model and for each of its alternative names."""
    return ({**_entry(snapshot, name), "modified_at": _UNKNOWN_TIME} for snapshot in models for name in shown_names(snapshot.model))


def running(models: Iterable[ModelSnapshot]) -> Json:
    """List the models that are loaded on any worker."""
    fixed = {"expires_at": _NO_EXPIRY, "size_vram": 0}
    loaded = [snapshot for snapshot in models if snapshot.ready_on]
    return {"models": [{**_entry(one, one.model.name), **fixed, "context_length": one.model.context_tokens} for one in loaded]}


def show(snapshot: ModelSnapshot) -> Json:
    """Build the /api/show response for one model. Clients find the context length under `<general.architecture>.context_length`."""
    model = snapshot.model
    has_tools = bool(model.engine) and may_have_http_server(model.engine) and not model.lacks_tools
    has_vision = (
        model.engine == LLAMA_SERVER and not model.lacks_pictures and (model.is_variant or not model.base)
    )  # of others it is unknown
    context = {f"{_FAMILY}.context_length": model.context_tokens} if model.context_tokens else {}
    return {
        "modelfile": "",
        "parameters": "",
        "template": "",
        "details": _details(snapshot),
        "model_info": {"general.architecture": _FAMILY, "general.basename": model.name, **context},
        "capabilities": ["completion", *["tools"] * has_tools, *["vision"] * has_vision, *["thinking"] * model.can_think],
        "modified_at": _UNKNOWN_TIME,
    }


def _entry(snapshot: ModelSnapshot, name: str) -> Json:
    digest = hashlib.sha256(snapshot.model.name.encode()).hexdigest()  # an alias shares it, as a copy does in Ollama
    return {"name": name, "model": name, "size": snapshot.model.size_bytes, "digest": digest, "details": _details(snapshot)}


def _details(snapshot: ModelSnapshot) -> Json:
    file_format = "gguf" if snapshot.model.engine in (LLAMA_SERVER, LLAMACPP) else ""
    return {
        "parent_model": "",
        "format": file_format,
        "family": _FAMILY,
        "families": [_FAMILY],
        "parameter_size": "",
        "quantization_level": "",
    }
