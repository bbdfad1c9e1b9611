"""Check that an OpenAI-compatible server responds and lists a model."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import aiohttp

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed, message_of
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.infra.http.client import HttpClient
from roost.relay.routes import MISSING_ROUTE_STATUSES
from roost.worker.engines.upstream.connections import error_message_of, read_text
from roost.worker.engines.upstream.errors import error_for_status, is_html
from roost.worker.engines.upstream.server import Server
from roost.worker.timeouts import scaled_timeout

MAX_LISTING_BYTES: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class ListedModel:
    """An entry of a server's model list: its `owned_by`, and its context length (0 if not given)."""

    owner: str = ""
    context_tokens: int = 0


def listed_models(text: str) -> dict[str, ListedModel]:
    """Map each name in a /models response, including llama.cpp's aliases, to its entry. Empty if the text is not a model list."""
    try:
        listing = json.loads(text)
    except ValueError, RecursionError:
        return {}
    models = listing.get("data") if isinstance(listing, dict) else None
    named = [model for model in models if isinstance(model, dict) and model.get("id")] if isinstance(models, list) else []
    listed: dict[str, ListedModel] = {}
    for model in named:
        aliases = model.get("aliases")
        names = [model["id"], *(aliases if isinstance(aliases, list) else ())]
        listed.update(dict.fromkeys(map(str, names), ListedModel(str(model.get("owned_by", "")), _context_tokens(model))))
    return listed


def _context_tokens(model: Mapping[str, object]) -> int:
    """Return vLLM's `max_model_len` or llama.cpp's `meta.n_ctx`, or 0. `meta.n_ctx_train` is not the server's limit."""
    meta = model.get("meta")
    tokens = model.get("max_model_len") or (meta.get("n_ctx") if isinstance(meta, dict) else None)
    return tokens if type(tokens) is int and 0 < tokens <= MAX_CONTEXT_TOKENS else 0


async def listed_model(spec: ModelSpec, server: Server, client: HttpClient) -> ListedModel:
    """Check that the server responds and has the model. Return the model's entry, which is empty if the server does not list it."""
    try:
        async with scaled_timeout(server.check_timeout_s), await client.send("GET", f"{server.base_url}/models") as response:
            if response.status in MISSING_ROUTE_STATUSES:
                return ListedModel()  # the server has no model list
            await _check_status(spec, server, response)
            if is_html(response.headers.get("content-type", "")):
                raise ModelLoadFailed(spec.name, f"{server} returned an HTML page instead of a model list; check the port and the /v1 path")
            listed = listed_models(await read_text(response, MAX_LISTING_BYTES))
    except (TimeoutError, aiohttp.ClientError) as error:
        raise _unreachable(spec, server, error) from error
    if listed and server.lists_all and not {server.model, f"{server.model}:latest"} & listed.keys():  # Ollama lists a name with its tag
        hint = 'if it serves models that it does not list, set options.listing = "incomplete"'
        raise ModelLoadFailed(spec.name, f"{server} has no model {server.model!r}; it has {', '.join(sorted(listed)[:10])} ({hint})")
    return listed.get(server.model) or listed.get(f"{server.model}:latest") or ListedModel()


def _unreachable(spec: ModelSpec, server: Server, error: Exception) -> ModelLoadFailed:
    if not isinstance(error, aiohttp.ClientError):
        return ModelLoadFailed(spec.name, f"{server} did not respond within {server.check_timeout_s:g} s (options.check_timeout_s)")
    return ModelLoadFailed(spec.name, f"{server} cannot be reached: {message_of(error)}")


async def _check_status(spec: ModelSpec, server: Server, response: aiohttp.ClientResponse) -> None:
    if 200 <= response.status < 300:
        return
    why = error_for_status(spec, response.status, await error_message_of(response))
    message = why.why if isinstance(why, EngineFailed) else str(why)
    raise ModelLoadFailed(spec.name, f"{server}: {message}")
