"""Allow for the ways in which a model server reads or answers a request differently: those known, and those that its errors show. No IO."""

import hashlib
import re
import zlib
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Final

from msgspec import Raw

from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.relay.hosted_tools import is_hosted_by_anthropic, is_hosted_by_openai, skipped_tools_warning
from roost.relay.llama_fields import chat_fields, completion_fields
from roost.relay.output_fields import FieldDialect, Given, engine_fields, needs_chat
from roost.relay.routes import (
    APPLY_TEMPLATE,
    CHAT,
    CHOICE_ROUTES,
    COMPLETIONS,
    COUNT_TOKENS,
    EMBEDDINGS,
    INFILL,
    LLAMA_COMPLETION,
    MESSAGES,
    RESPONSES,
    WARNING_HEADER,
    Headers,
    ModelIn,
    Route,
    Task,
    lowest_first_fields,
)
from roost.relay.stream_rules import RANDOM_SEEDS
from roost.worker.engines.forward.llama_choices import LlamaChoicesRelay
from roost.worker.engines.forward.llama_completions import LlamaCompletionRelay, LlamaNativeRelay
from roost.worker.engines.forward.llama_embeddings import LlamaEmbeddingRelay
from roost.worker.engines.forward.llama_responses import LlamaChatRelay, LlamaMessagesRelay
from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.server_flags import adds_priorities, has_flag
from roost.worker.engines.upstream.cut_calls import without_cut_arguments
from roost.worker.engines.upstream.generation_body import GenerationBody
from roost.worker.engines.upstream.request_body import PLAIN_PROMPT_ROUTES, UpstreamBody
from roost.worker.engines.upstream.server import ServerKind
from roost.worker.engines.upstream.webp import WEBP_START

# What llama.cpp's Messages route drops: top-level fields, and parts of messages. Within a string, the quotes would be escaped.
_DROPPED_FIELDS: Final = ("compaction", "container", "mcp_servers", "output_config", "output_format", "resumption", "thread")
_DROPPED_CONTENT: Final = re.compile(rb'"type"\s*:\s*"document"|"is_error"\s*:\s*true')
# What may change the prompt of a chat or completion on vLLM, although its tokenizer route ignores it.
_UNCOUNTED_FIELDS: Final = ("documents", "reasoning_effort", "response_format", "suffix", "truncate_prompt_tokens")
SALT: Final = "cache_salt"
# A client's own fields that select a cache. Some SGLang versions append `extra_key` to the salt, so it could spell another owner's.
_CLIENT_FIELDS: Final = (SALT, "extra_key")
_ENGINES: Final = {ServerKind.LLAMA_CPP: FieldDialect.LLAMA_CPP, ServerKind.VLLM: FieldDialect.VLLM, ServerKind.SGLANG: FieldDialect.SGLANG}
_SGLANG_SEEDS: Final = "--enable-deterministic-inference"
MAX_REMEMBERED: Final = 64  # per route; the oldest is forgotten first
MAX_VALUE_CHARACTERS: Final = 200


def output_fields(request: UpstreamBody, spec: ModelSpec, kind: ServerKind) -> Mapping[str, object]:
    """Return the fields to add, so that the server applies all that changes the output. Raises InvalidField or NotServedHere."""
    route = request.route
    if route.task is Task.GENERATE:
        check_seed(spec, request.given)
    if route not in (MESSAGES, RESPONSES):
        return fields_for_engine(spec, kind, route, request.names, request.given)
    if not is_checked(spec, kind, route):
        return {}
    if needs_chat(route, [name for name in request.names if request.is_set(name)]):
        raise NotServedHere(f"the server reads some fields of this request only in a chat, not on {route.path}", f"forward to {CHAT.path}")
    if route is MESSAGES and any(map(is_hosted_by_anthropic, request.field("tools", list[dict[str, object]]) or ())):
        raise NotServedHere("the server runs no hosted tools", f"forward to {CHAT.path}")
    return {}


def hosted_tool_warnings(request: UpstreamBody, spec: ModelSpec, kind: ServerKind) -> Headers:
    """Return the warning for a Responses request with hosted tools that the server skips. Raises InvalidField if it has no others."""
    if request.route is not RESPONSES or not is_checked(spec, kind, RESPONSES) or any("--tool-server" in word for word in spec.args):
        return ()
    warning = skipped_tools_warning(request.field("tools", list) or [], request.given("tool_choice"), is_hosted_by_openai)
    return ((WARNING_HEADER, warning),) if warning else ()


def quirk_fields(request: UpstreamBody, kind: ServerKind) -> Mapping[str, object]:
    """Return the fields to replace in a request for this kind of server. Raises InvalidField.

    Raises NotServedHere where a route of llama.cpp would drop a part of the request, so that the gateway translates it. The Responses
    route drops `namespace` and `custom` tools, ignores `text.format`, and reports a truncated response as completed.
    """
    if request.is_count and not _can_count(request, kind):
        raise NotServedHere("the server's tokenizer cannot count this request", "generate 1 token, and read its usage")
    if kind is ServerKind.SGLANG:  # it serves the highest first, as Roost does
        return {"priority": request.priority} if request.priority and request.route in (CHAT, COMPLETIONS) else {}
    if kind is not ServerKind.LLAMA_CPP:
        return {**lowest_first_fields(request.priority), **_counted_reasoning(request)} if kind is ServerKind.VLLM else {}
    route = request.route
    if route is RESPONSES or (route is MESSAGES and _loses_part_of_messages(request)):
        raise NotServedHere(f"llama.cpp supports only a part of {route.path}", f"forward to {CHAT.path}")
    if route in (MESSAGES, COUNT_TOKENS) and WEBP_START in request.http.body:
        raise NotServedHere("only a chat's WebP pictures are converted", f"forward to {CHAT.path}")
    if route is CHAT:
        return {**chat_fields(request.given), **_history_fields(request)}
    if route is APPLY_TEMPLATE:
        return _history_fields(request)
    return completion_fields(request.given) if route in PLAIN_PROMPT_ROUTES else {}


def repeating_fields(request: UpstreamBody, kind: ServerKind) -> Mapping[str, object]:
    """Return the fields with which a rerun of the request repeats its first run."""
    if not request.prefers_rerun:
        return {}
    if kind is ServerKind.LLAMA_CPP:  # it rounds a prompt differently if the first attempt has left that in the cache
        return {"cache_prompt": False} if request.is_retry and request.given("seed") not in RANDOM_SEEDS else {}
    if kind is ServerKind.VLLM and request.generation_id and request.http.can_continue and request.given("seed") in RANDOM_SEEDS:
        return {"seed": zlib.crc32(request.generation_id)}  # the request has penalties, which only a rerun keeps
    return {}


def tenant_priority_fields(request: UpstreamBody, spec: ModelSpec) -> Mapping[str, object]:
    """Return the field that keeps a tenant's request within its limit, on a server whose priorities the preset has turned on."""
    priority = request.http.tenant_priority
    if priority is None or request.field("priority", object) is None or not adds_priorities(spec):
        return {}
    return {"priority": -priority if spec.preset == "vllm" else priority}


def _can_count(request: UpstreamBody, kind: ServerKind) -> bool:
    if kind is not ServerKind.VLLM:
        return kind in (ServerKind.LLAMA_CPP, ServerKind.SGLANG)  # SGLang's applies every field of a chat, or rejects the chat
    is_uncounted = any(request.field(name, object) for name in _UNCOUNTED_FIELDS)
    return not is_uncounted and request.field("tool_choice", object) in (None, "auto")


def _counted_reasoning(request: UpstreamBody) -> Mapping[str, object]:
    """Give earlier reasoning the name that vLLM's tokenizer route reads. Only its chat route also accepts `reasoning_content`."""
    if not request.is_count or b'"reasoning_content"' not in request.http.body:
        return {}
    messages = request.field("messages", list) or []
    for message in messages:
        if isinstance(message, dict) and message.get("reasoning_content") and not message.get("reasoning"):
            message["reasoning"] = message["reasoning_content"]
    return {"messages": messages} if messages else {}


def _history_fields(request: UpstreamBody) -> Mapping[str, object]:
    messages = request.field("messages", Raw) if b'"tool_calls"' in request.http.body else None
    return {} if messages is None else without_cut_arguments(messages)


def _loses_part_of_messages(request: UpstreamBody) -> bool:
    """Return whether llama.cpp's own Messages route would ignore something that changes the result, or withhold a stream's last text."""
    choice = request.field("tool_choice", dict) or {}
    thinking = request.field("thinking", dict) or {}
    return bool(
        any(request.field(name, object) for name in _DROPPED_FIELDS)
        or choice.get("type") in ("none", "tool")
        or choice.get("disable_parallel_tool_use")
        or thinking.get("type") == "disabled"
        or (request.http.is_stream and any(len(each) > 1 for each in request.field("stop_sequences", list[str]) or ()))
        or _DROPPED_CONTENT.search(request.http.body)
    )


def _may_lack_text_of_choices(request: UpstreamBody) -> bool:
    """Return whether a stream has several choices and stop strings. The worker can recover withheld text only for a single one."""
    if not request.http.is_stream or request.is_one_generation:
        return False
    body = GenerationBody(request.route.path, request.http.body)
    return body.may_withhold and not body.is_single


def relay_for(request: UpstreamBody, spec: ModelSpec, kind: ServerKind) -> ResponseRelay:
    """Return the relay for the response of the model that was loaded as `spec`.

    Raises NotServedHere for choices that llama.cpp cannot generate together, so that the gateway runs each as a request of its own.
    """
    route = request.route
    has_known_slots = spec.engine == LLAMA_SERVER or spec.slot_limit or spec.cache_tokens
    if has_known_slots and route in (CHAT, COMPLETIONS) and request.choices > spec.max_parallel:
        raise NotServedHere(f"{spec.name} generates at most {spec.max_parallel} choices at a time", "forward each choice")
    if kind is ServerKind.LLAMA_CPP:
        if route in CHOICE_ROUTES and _may_lack_text_of_choices(request):
            raise NotServedHere("a stream of several choices would lack text that could begin a stop string", "forward each choice")
        if route in (CHAT, MESSAGES):
            return (LlamaChatRelay if route is CHAT else LlamaMessagesRelay)(request)
        if route in (LLAMA_COMPLETION, INFILL):
            return LlamaNativeRelay(request)
        if route is COMPLETIONS and (request.field("echo", bool) or request.field("logprobs", int) is not None):
            return LlamaCompletionRelay(request)
        if route is EMBEDDINGS and request.field("dimensions", object) is not None:
            return LlamaEmbeddingRelay(request)
    return ResponseRelay(request.client_model, route.stream)


def counting_all_choices(request: UpstreamBody, relay: ResponseRelay, kind: ServerKind) -> ResponseRelay:
    """Return `relay`, wrapped in one that adds up the tokens of several choices or prompts if the server does not."""
    if kind is ServerKind.LLAMA_CPP and request.route in (CHAT, COMPLETIONS) and not request.is_one_generation:
        return LlamaChoicesRelay(request, relay)
    return relay


def salt_fields(route: Route, owner: str, client_field: Callable[[str], object], scope: str = "") -> Mapping[str, object]:
    """Return the fields to replace in a request. `client_field` returns what the client has sent under a name, or None.

    The client's own salt divides its owner's cache further. So does `scope`, the server's `cache_scope`. A request with none of them
    stays as it is.
    """
    if route.model_in is not ModelIn.JSON or route.task is Task.TOKENIZE:
        return {}
    own = {name: value for name in _CLIENT_FIELDS if (value := client_field(name)) is not None}
    if not (owner or own or scope):
        return {}
    parts = (owner, own, scope) if scope else (owner, own)
    return {**dict.fromkeys(own), SALT: hashlib.sha256(ascii(parts).encode()).hexdigest()}  # servers reject @ and / in a salt


def is_checked(spec: ModelSpec, kind: ServerKind, route: Route) -> bool:
    """Return whether Roost knows what the server reads on a route. One that the model lists in `options.routes` is the server's own."""
    return kind in _ENGINES and route.path not in spec.extra_routes


def fields_for_engine(spec: ModelSpec, kind: ServerKind, route: Route, names: Collection[str], given: Given) -> Mapping[str, object]:
    """Return the fields to add, so that the server applies all of a request. Raises InvalidField."""
    return engine_fields(_ENGINES[kind], route, names, given) if is_checked(spec, kind, route) else {}


def check_seed(spec: ModelSpec, given: Given) -> None:
    """Raise InvalidField for a caller's seed if the model's server is an SGLang that Roost has started to ignore seeds."""
    if spec.preset != "sglang" or spec.command or _SGLANG_SEEDS in spec.args or has_flag(spec.args, "--config"):
        return
    if given("seed") not in RANDOM_SEEDS and given("temperature") != 0:
        raise InvalidField("seed", f"is ignored by SGLang unless the args of {spec.name} have {_SGLANG_SEEDS}; add that, or leave it out")


class UsageTrial:
    """One request's attempts with and without the `fields` of `UpstreamBody.usage_fields`. `rejected` is shared by its route's requests.

    One client's bad request must change nothing for the others. An error can quote any word that a client has sent, so a rejection is
    remembered only if the retry succeeded. It then applies only to the value that was rejected.
    """

    def __init__(self, rejected: deque[str], fields: Mapping[str, object]) -> None:
        self.fields = {} if rejected and repr(fields) in rejected else fields  # for the next attempt
        self._rejected = rejected
        self._suspect = ""

    def should_retry(self, problem: str) -> bool:
        """Take the message with which the server called the request invalid. Return whether `fields` has changed because of it."""
        if not self.fields or not ("stream_options" in problem or "include_usage" in problem):
            return False
        self._suspect = repr(self.fields)
        self.fields = {}
        return True

    def succeeded(self) -> None:
        """Remember the rejection that the success confirms, so that later requests avoid it."""
        if 0 < len(self._suspect) <= MAX_VALUE_CHARACTERS and self._suspect not in self._rejected:
            self._rejected.append(self._suspect)
