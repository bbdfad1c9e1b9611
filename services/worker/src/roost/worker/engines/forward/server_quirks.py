"""Allow for the ways in which one kind of model server reads or answers a forwarded request differently from the others. No IO."""

from __future__ import annotations

from collections.abc import Mapping

from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.relay.priority import lowest_first_fields
from roost.relay.routes import CHAT, COMPLETIONS, INFILL, LLAMA_COMPLETION, MESSAGES, RESPONSES
from roost.worker.engines.forward.llama_choices import LlamaChoicesRelay
from roost.worker.engines.forward.llama_completions import LlamaCompletionRelay, LlamaNativeRelay
from roost.worker.engines.forward.llama_responses import LlamaChatRelay, LlamaMessagesRelay
from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.upstream.request_body import UpstreamBody


def quirk_fields(request: UpstreamBody, preset: str, owner: str) -> Mapping[str, object]:
    """Return the fields to replace in a request, for a server known by its preset or by `owned_by` in its model list.

    Raises NotServedHere for llama.cpp's Responses route, so that the gateway translates the request. That route drops `namespace` and
    `custom` tools, ignores `text.format`, and reports a truncated response as completed.
    """
    if request.route is RESPONSES and (preset == "llama.cpp" or owner == "llamacpp"):
        raise NotServedHere(f"llama.cpp supports only a part of {RESPONSES.path}", f"forward to {CHAT.path}")
    return lowest_first_fields(request.priority) if "vllm" in (preset, owner) else {}


def is_llama_cpp(spec: ModelSpec, owner: str) -> bool:
    """Return whether the model's server is llama.cpp's."""
    return spec.engine == LLAMA_SERVER or spec.preset == "llama.cpp" or owner == "llamacpp"


def relay_for(request: UpstreamBody, spec: ModelSpec, owner: str) -> ResponseRelay:
    """Return the relay for the response of the model that was loaded as `spec`.

    Raises NotServedHere for more choices than llama.cpp has slots, so that the gateway runs each choice as a request of its own.
    """
    route = request.route
    if (
        (spec.engine == LLAMA_SERVER or spec.slot_limit or spec.cache_tokens)
        and route in (CHAT, COMPLETIONS)
        and request.choices > spec.max_parallel
    ):
        if request.field("echo", bool):
            raise InvalidField("n", f"must be at most {spec.max_parallel} with echo, because {spec.name} has that many slots")
        raise NotServedHere(f"{spec.name} generates at most {spec.max_parallel} choices at a time", "call Generate for each")
    if is_llama_cpp(spec, owner):
        if route in (CHAT, MESSAGES):
            return (LlamaChatRelay if route is CHAT else LlamaMessagesRelay)(request)
        if route in (LLAMA_COMPLETION, INFILL):
            return LlamaNativeRelay(request)
        if route is COMPLETIONS and (request.field("echo", bool) or request.field("logprobs", int) is not None):
            return LlamaCompletionRelay(request)
    return ResponseRelay(request.client_model, route.stream)


def counting_all_choices(request: UpstreamBody, relay: ResponseRelay, spec: ModelSpec, owner: str) -> ResponseRelay:
    """Return `relay`, wrapped in one that adds up the tokens of several choices or prompts if the server does not."""
    if is_llama_cpp(spec, owner) and request.route in (CHAT, COMPLETIONS) and not request.is_one_generation:
        return LlamaChoicesRelay(request, relay)
    return relay
