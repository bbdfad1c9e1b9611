"""The endpoints that adapters serve. A path that ends with a slash takes any rest, such as an id."""

from __future__ import annotations

from roost.gateway.adapters.anthropic import anthropic_handlers
from roost.gateway.adapters.ollama import ollama_handlers
from roost.gateway.adapters.responses import responses_handlers
from roost.gateway.forwarding.backend import Backend
from roost.gateway.http.endpoint import Handler


def adapter_handlers(backend: Backend) -> dict[tuple[str, str], Handler]:
    """Return the handlers by method and path."""
    return {**anthropic_handlers(backend), **ollama_handlers(backend), **responses_handlers(backend)}
