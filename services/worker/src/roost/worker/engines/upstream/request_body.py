"""Make the few changes that a request needs on its way to a model server. No IO.

The changes set the server's name for the model, its request settings and output token limits, the llama-server slot to use and, after a
failover, the output to continue from.
"""

import re
import zlib
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField, NotServedHere
from roost.cluster.model_spec import LLAMA_SERVER, MAX_CONTEXT_TOKENS, ModelSpec, may_have_http_server
from roost.cluster.models.request_settings import MAX_TOKENS_FIELDS, NO_SETTINGS, SAMPLING_FIELDS, RequestSettings
from roost.relay.json_fields import Fields, is_set, join_object, raw, split_object, value_of, with_short_media
from roost.relay.multipart import find_field
from roost.relay.output_fields import standard_fields
from roost.relay.routes import (
    CHAT,
    COMPLETIONS,
    COUNT_TOKENS,
    COUNTED_REQUEST,
    DETOKENIZE,
    EMBEDDINGS,
    INFILL,
    LLAMA_COMPLETION,
    MESSAGES,
    PRIVATE_REQUEST_HEADERS,
    TOKENIZE,
    TRANSLATED_PATHS,
    Headers,
    HttpRequest,
    ModelIn,
    Route,
    Task,
    header_of,
    route_for,
)
from roost.relay.stream_rules import RANDOM_SEEDS, continues_at_stop_strings, has_long_stop, prefers_rerun
from roost.worker.engines.upstream.continuation import begun_message, continue_chat, continue_prompt
from roost.worker.engines.upstream.slots import NO_ORIGIN, RequestOrigin

RESERVED_FIELDS: Final = ("id_slot", "lora", "lora_path")  # they select resources of the server that Roost manages
COMPLETION_TOKENS: Final = 4096  # for a completion without max_tokens on llama-server, since a base model may never stop
PLAIN_PROMPT_ROUTES: Final = (COMPLETIONS, LLAMA_COMPLETION, INFILL)  # they need no chat template
_BATCH: Final = re.compile(rb"\[(?!\s*\d)")  # a list that starts with a token id is one prompt
_LIST_OF_OBJECTS: Final = re.compile(rb"\[\s*\{")
_NOT_STREAMED: Final = (b"null", b"false", b"0", b'"false"', b'"0"')
_LLAMA_MAX_TOKENS: Final = "n_predict"  # takes precedence over max_tokens in llama.cpp
_HEADER_NAME: Final = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]+")
_HEADER_VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")


class _MessageRole(msgspec.Struct):
    role: str = ""


class UpstreamBody:
    """The JSON body of a request to a model server, validated against the model's configuration. Raises InvalidField or NotServedHere.

    `generation_id` and `attempt` are as in worker.proto.
    """

    def __init__(
        self,
        request: HttpRequest,
        client_model: str,
        spec: ModelSpec,
        origin: RequestOrigin = NO_ORIGIN,
        *,
        generation_id: bytes = b"",
        attempt: int = 0,
    ) -> None:
        if spec.base or spec.has_adapters:
            _decline_anthropic(spec, request.path)
        settings = spec.request_for(client_model)
        if settings and request.path in TRANSLATED_PATHS:
            raise NotServedHere(f"the request settings of {client_model} are those of a chat", f"forward to {CHAT.path}")
        self.http = request
        self.spec = spec
        self.origin = origin
        self.generation_id = generation_id
        self.is_retry = attempt > 1
        self.route = route = route_for(spec, request.method, request.path)
        self.client_model = client_model  # the name by which the client asked, which may be an alias
        self._fields: Fields = {}
        self._form_model: slice | None = None
        self.is_count = False  # it asks a tokenizer for the prompt tokens of a chat or completion
        self.max_tokens = 0  # 0: not bounded
        self.headers = _checked_headers(request.headers)
        if route.model_in is ModelIn.FORM:
            self._form_model = find_field(request.body, header_of(request.headers, "content-type"), "model")
            if self._form_model is None:
                raise InvalidField("model", "is required")
        elif route.model_in is ModelIn.JSON:
            self._read_json(settings)
        if request.can_continue and not _allows_continuing(self._fields, settings, spec):
            self.http = replace(request, can_continue=False)
        self.prefers_rerun = route.task is Task.GENERATE and prefers_rerun(self.given, spec)
        self._make_repeatable(spec)

    def _read_json(self, settings: RequestSettings) -> None:
        request, route, spec = self.http, self.route, self.spec
        fields = split_object(request.body)
        self.is_count = route is TOKENIZE and COUNTED_REQUEST in fields
        self._fields = fields = split_object(bytes(fields[COUNTED_REQUEST])) if self.is_count else fields
        _check_reserved(fields)
        _check_stream(fields)
        _standardize(fields, spec, route, settings)
        if settings and (self.is_count or route not in (TOKENIZE, DETOKENIZE)):
            _apply_settings(fields, settings, route)
            _standardize(fields, spec, route, NO_SETTINGS)  # the settings may use other names too
        if route.max_tokens_fields and may_have_http_server(spec.engine):  # any other engine gets its limit as an argument
            self._apply_limits(spec)
        # llama.cpp would return no tokens for "prompt".
        if route is TOKENIZE and spec.engine == LLAMA_SERVER and not (self.is_count or "content" in fields):
            if "prompt" not in fields:
                raise InvalidField("prompt", "is required; to count a chat's tokens, use /v1/messages/count_tokens")
            fields["content"] = fields["prompt"]

    def _make_repeatable(self, spec: ModelSpec) -> None:
        """Have each attempt on an exact model draw the same random numbers, and use no cached prompt, which is rounded differently."""
        if not (spec.is_exact and self.route.task is Task.GENERATE):
            return
        if self.route is MESSAGES:
            raise NotServedHere(f"llama.cpp cannot avoid its cache on {MESSAGES.path}", f"forward to {CHAT.path}")
        self._fields["cache_prompt"] = raw(False)
        if not self.generation_id or self.given("seed") not in RANDOM_SEEDS:
            return
        if not self.is_batch:
            self._fields["seed"] = raw(zlib.crc32(self.generation_id) >> 1)
        elif self.http.is_stream and self.route is COMPLETIONS:  # with one seed, equal prompts would get equal choices
            raise NotServedHere(f"{spec.name} needs a seed for each prompt of a stream", "forward each choice")

    @property
    def is_repeatable(self) -> bool:
        """Whether a rerun should give the same response: by the request's own settings, or by the seed of an exact model."""
        has_exact_seed = self.spec.is_exact and self.route.task is Task.GENERATE and self.given("seed") not in RANDOM_SEEDS
        return self.http.is_deterministic or has_exact_seed

    def _apply_limits(self, spec: ModelSpec) -> None:
        """Apply the model's configured default and maximum for output tokens. Ignore a maximum that is at least the context length."""
        names, fields = (*self.route.max_tokens_fields, _LLAMA_MAX_TOKENS), self._fields
        limit = spec.max_tokens if spec.max_tokens < (spec.context_limit or MAX_CONTEXT_TOKENS) else 0
        default = spec.default_max_tokens or limit
        if self.route in (COMPLETIONS, LLAMA_COMPLETION) and spec.engine == LLAMA_SERVER:  # an infill would make space for it
            default = spec.default_max_tokens or min(COMPLETION_TOKENS, spec.max_tokens)
        if self.http.has_generate_defaults:
            default = spec.tokens_unless_told(is_chat=False) if self.route is COMPLETIONS else default
            _disable_unset_filters(fields, spec)
        most = limit or (MAX_CONTEXT_TOKENS if spec.engine == LLAMA_SERVER else 0)  # llama.cpp has 32 bits for it
        for name in names:
            if not is_set(fields, name):
                continue
            tokens = value_of(fields, name, int)
            if limit and tokens is None:
                raise InvalidField(name, "must be a whole number")
            if most and tokens is not None and tokens > most:
                fields[name], tokens = raw(most), most
            if default and tokens is not None and tokens < 0:  # means "no bound" to llama.cpp and vLLM
                fields[name], tokens = raw(default), default
            self.max_tokens = max(self.max_tokens, tokens or 0)
        if default and not any(is_set(fields, name) for name in names):
            fields[names[0]], self.max_tokens = raw(default), default

    def bound_output(self, tokens: int) -> None:
        """Lower the request's limit on output tokens to `tokens`."""
        self.set_output_limit(min(self.max_tokens or tokens, tokens))
        if self.route.max_tokens_fields:
            self._fields[self.route.max_tokens_fields[0]] = raw(self.max_tokens)

    def set_output_limit(self, tokens: int) -> None:
        """Change the limit on output tokens that the request has. This adds no field, since some servers reject `max_tokens`."""
        self.max_tokens = tokens
        for name in self.route.max_tokens_fields:
            if is_set(self._fields, name):
                self._fields[name] = raw(self.max_tokens)

    @property
    def priority(self) -> int:
        """The request's `priority` field, or else the priority that its caller wants the server to know, or 0."""
        own = value_of(self._fields, "priority", int)
        return self.http.server_priority if own is None else own

    @property
    def ignores_eos(self) -> bool:
        """Whether the request asks the server to generate up to its limit."""
        return value_of(self._fields, "ignore_eos", bool) is True

    @property
    def wants_base64(self) -> bool:
        """Whether the request is for embeddings in base64."""
        return self.route is EMBEDDINGS and value_of(self._fields, "encoding_format", str) == "base64"

    @property
    def is_one_generation(self) -> bool:
        """Whether the request has one prompt and one choice, and so takes one slot of the server."""
        return not self.is_batch and self.choices == 1

    @property
    def is_batch(self) -> bool:
        """Whether the request has a list of prompts."""
        return "prompt" in self._fields and _BATCH.match(memoryview(self._fields["prompt"])) is not None

    @property
    def choices(self) -> float:
        """The request's `n` field, which llama.cpp also calls `n_cmpl`, or 1."""
        return value_of(self._fields, "n_cmpl", float) or value_of(self._fields, "n", float) or 1

    def field[T](self, name: str, kind: type[T]) -> T | None:
        """Return a field's value, or None if it is absent or of another type."""
        return value_of(self._fields, name, kind)

    def given(self, name: str) -> object:
        """Return a field's value, or None if it is absent."""
        return value_of(self._fields, name, object)

    def is_set(self, name: str) -> bool:
        """Return whether a field is present and not null."""
        return is_set(self._fields, name)

    @property
    def names(self) -> Collection[str]:
        """The names of the request's fields."""
        return self._fields.keys()

    def usage_fields(self) -> Mapping[str, object]:
        """Return the fields that make a stream end with its token counts, or {} if it has them anyway."""
        if not self.http.is_stream or self.route not in (CHAT, COMPLETIONS):
            return {}
        options = value_of(self._fields, "stream_options", dict) if is_set(self._fields, "stream_options") else {}
        if options is None or options.get("include_usage") not in (None, False):  # the server rejects a value of another type
            return {}
        return {"stream_options": {**options, "include_usage": True, **dict.fromkeys(options.keys() & {"continuous_usage_stats"}, False)}}

    def assistant_prefill(self) -> dict[str, Any]:
        """Return the chat's last message if it is the assistant's and the response must not `echo` it, else {}."""
        return {} if value_of(self._fields, "echo", bool) else begun_message(self._fields) or {}

    def prompt_text(self) -> bytes:
        """Return the prompt's fields as JSON text, for finding a KV cache of a similar prompt. Empty if the request wants none."""
        if value_of(self._fields, "cache_prompt", bool) is False:
            return b""
        return with_short_media(self.prompt_json())

    def prompt_json(self) -> bytes:
        """Return the prompt's fields as the client wrote them."""
        return b"".join([memoryview(self._fields[name]) for name in self.route.prompt_fields if name in self._fields])

    @property
    def offers_tools(self) -> bool:
        """Whether the request lists tools that the response may call."""
        return any(_LIST_OF_OBJECTS.match(memoryview(self._fields[name])) for name in ("tools", "functions") if name in self._fields)

    def encode(self, model: str, extra: Mapping[str, object], sent: tuple[str, int] | None = None) -> bytes:
        """Serialize the request body for the model server, adding the fields in `extra`.

        After a failover, `sent` holds the text and the token count of the output so far, from which the server then continues.
        """
        if self._form_model is not None:
            view = memoryview(self.http.body)
            return b"".join((view[: self._form_model.start], model.encode(), view[self._form_model.stop :]))
        if self.route.model_in is ModelIn.PATH:
            return self.http.body
        # Go servers match field names in any case and take the last, so no other spelling of "model" may remain.
        fields = {name: raw(model) if name.lower() == "model" else value for name, value in self._fields.items()}
        fields["model"] = raw(model)
        for name, value in extra.items():
            fields[name] = raw(value)
        if sent is not None:
            self._continue(fields, *sent)
        return join_object(fields)

    def rename_limit(self, problem: str) -> bool:
        """Take a server's error. If that asks for the newer name of a chat's `max_tokens`, use it and return True."""
        if self.route is not CHAT or "max_tokens" not in self._fields or "use 'max_completion_tokens'" not in problem.lower():
            return False
        self._fields.setdefault("max_completion_tokens", self._fields.pop("max_tokens"))
        return True

    def _continue(self, fields: Fields, text: str, tokens: int) -> None:
        if self.route is CHAT:
            continue_chat(fields, text)
        else:
            continue_prompt(fields, text)
        for name in self.route.max_tokens_fields:
            if (bound := value_of(fields, name, int) or 0) > 0:
                fields[name] = raw(max(1, bound - tokens))


def _allows_continuing(fields: Fields, settings: RequestSettings, spec: ModelSpec) -> bool:
    """Return whether the stop strings and the model's settings let another worker continue the output from its text."""
    if has_long_stop(fields) and not continues_at_stop_strings(spec.engine):
        return False
    return all(name in SAMPLING_FIELDS or name == "stop" for name in settings.fields)


def _standardize(fields: Fields, spec: ModelSpec, route: Route, settings: RequestSettings) -> None:
    """Give the fields their standard names, apart from those that the settings remove. Raises InvalidField."""
    if route.task is not Task.GENERATE or route.path in TRANSLATED_PATHS or route.path in spec.extra_routes:
        return
    names = [name for name in fields if name not in settings.removed]
    _change(fields, standard_fields(route, names, lambda name: value_of(fields, name, object)))


def _change(fields: Fields, changes: Mapping[str, object]) -> None:
    for name, value in changes.items():
        if value is None:
            fields.pop(name, None)
        else:
            fields[name] = raw(value)


def _apply_settings(fields: Fields, settings: RequestSettings, route: Route) -> None:
    changes = settings.changes(lambda name: value_of(fields, name, object))
    if route.task in (Task.EMBED, Task.RERANK):
        changes = {name: value for name, value in changes.items() if value is None or name not in (*SAMPLING_FIELDS, "stop")}
    for name in MAX_TOKENS_FIELDS if route.max_tokens_fields else ():
        if name not in route.max_tokens_fields and changes.get(name) is not None:
            changes[route.max_tokens_fields[0]], changes[name] = changes[name], None
    for name in [name for name in fields if name.lower() in changes]:  # Go servers match field names in any case
        del fields[name]
    _change(fields, changes)
    if (settings.system or settings.messages) and (messages := value_of(fields, "messages", list[Raw])):
        fields["messages"] = raw(settings.with_opening(messages, _role_of, lambda role, text: raw({"role": role, "content": text})))


def _disable_unset_filters(fields: Fields, spec: ModelSpec) -> None:
    if value_of(fields, "temperature", float) == 0:  # no filter applies, and some providers reject one beside a temperature
        return
    fields.setdefault("top_p", raw(1.0))
    if spec.engine == LLAMA_SERVER:
        fields.setdefault("top_k", raw(0))
        fields.setdefault("min_p", raw(0.0))


def _role_of(message: Raw) -> str:
    found = value_of({"message": message}, "message", _MessageRole)
    return "" if found is None else found.role


def _check_reserved(fields: Fields) -> None:
    if value_of(fields, "id_slot", int) == -1:  # any slot, which llama.cpp's own clients send
        del fields["id_slot"]
    for name in RESERVED_FIELDS:
        if is_set(fields, name):
            raise InvalidField(name, "is set by Roost; leave it out")


def _check_stream(fields: Fields) -> None:
    """Raise InvalidField for a request for a stream that only the server would recognize.

    vLLM takes 1 or "true" for true, and Go servers take "Stream". The server would seem to stream unasked, and lose its forwarding.
    """
    for name in fields:
        is_asked = name.casefold() == "stream" and bytes(memoryview(fields[name])).lower() not in _NOT_STREAMED
        if is_asked and not (name == "stream" and value_of(fields, name, bool)):
            raise InvalidField(name, 'must be written as "stream": true or "stream": false')


def _decline_anthropic(spec: ModelSpec, path: str) -> None:
    """Raise NotServedHere for an Anthropic API request if the model needs a LoRA adapter selected, which that API cannot do.

    Roost's gateway reacts by resending the request as an OpenAI chat completion.
    """
    if path in (MESSAGES.path, COUNT_TOKENS.path) and (spec.base or spec.engine == LLAMA_SERVER):
        raise NotServedHere(f"{path} cannot select a LoRA adapter for {spec.name}", f"forward to {CHAT.path}")


def _checked_headers(headers: Headers) -> Headers:
    """Drop credentials and hop-by-hop headers, which a direct gRPC caller may have sent. Raises InvalidField."""
    for name, value in headers:
        if not (_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value)):
            raise InvalidField("headers", f"{name[:80]!r} must be a lower-case HTTP header name with a printable value")
    return tuple([header for header in headers if header[0] not in PRIVATE_REQUEST_HEADERS])
