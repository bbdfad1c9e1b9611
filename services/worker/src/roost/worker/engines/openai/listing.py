"""Check that an OpenAI-compatible server responds and lists a model."""

from typing import Final

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed, message_of
from roost.worker.engines.openai.wire import ListedModel, listed_models
from roost.worker.engines.upstream.connections import error_message_of, open_response, read_text
from roost.worker.engines.upstream.errors import NO_SUCH_ROUTE, error_for_status, is_html
from roost.worker.engines.upstream.server import Server
from roost.worker.timeouts import scaled_timeout

MAX_LISTING_BYTES: Final = 4 * 1024 * 1024


async def listed_model(spec: ModelSpec, server: Server, client: httpx.AsyncClient) -> ListedModel:
    """Check that the server responds and has the model. Return the model's entry, which is empty if the server does not list it."""
    try:
        request = client.build_request("GET", f"{server.base_url}/models")
        async with scaled_timeout(server.check_timeout_s), open_response(client, request) as response:
            if response.status_code in NO_SUCH_ROUTE:
                return ListedModel()  # the server has no model list
            await _check_status(spec, server, response)
            if is_html(response.headers.get("content-type", "")):
                raise ModelLoadFailed(spec.name, f"{server} returned an HTML page instead of a model list; check the port and the /v1 path")
            listed = listed_models(await read_text(response, MAX_LISTING_BYTES))
    except (TimeoutError, httpx.HTTPError, httpx.InvalidURL) as error:
        raise _unreachable(spec, server, error) from error
    if listed and server.lists_all and not {server.model, f"{server.model}:latest"} & listed.keys():  # Ollama lists a name with its tag
        hint = 'if it serves models that it does not list, set options.listing = "incomplete"'
        raise ModelLoadFailed(spec.name, f"{server} has no model {server.model!r}; it has {', '.join(sorted(listed)[:10])} ({hint})")
    return listed.get(server.model) or listed.get(f"{server.model}:latest") or ListedModel()


def _unreachable(spec: ModelSpec, server: Server, error: Exception) -> ModelLoadFailed:
    if isinstance(error, TimeoutError):
        return ModelLoadFailed(spec.name, f"{server} did not respond within {server.check_timeout_s:g} s (options.check_timeout_s)")
    if isinstance(error, httpx.TimeoutException):
        return ModelLoadFailed(spec.name, f"{server} did not respond in time")
    return ModelLoadFailed(spec.name, f"{server} cannot be reached: {message_of(error)}")


async def _check_status(spec: ModelSpec, server: Server, response: httpx.Response) -> None:
    if response.is_success:
        return
    why = error_for_status(spec, response.status_code, await error_message_of(response))
    message = why.why if isinstance(why, EngineFailed) else str(why)
    raise ModelLoadFailed(spec.name, f"{server}: {message}")
