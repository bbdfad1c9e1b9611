"""The HTTP routes that are forwarded to model servers, and the requests and response chunks that travel on them.

Any other path is forwarded only if the model's `options.routes` lists it.
"""

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec, engine_kind
from roost.cluster.names import PRIORITIES

Headers = tuple[tuple[str, str], ...]
"""Names are in lower case."""

MAX_BODY_BYTES: Final = 64 * 1024 * 1024  # of a request
CHUNK_BYTES: Final = 1024 * 1024  # of a message to the gateway
MAX_RESPONSE_BYTES: Final = 512 * 1024 * 1024  # of a response that is not streamed; 2,048 embeddings of 4,096 digits take 190 MB

_HOP_BY_HOP: Final = frozenset(
    {"connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
)
# Credentials, and whatever could make a server take the request for another one.
WARNING_HEADER: Final = "x-roost-warning"  # says what a successful response has left out
PRIVATE_REQUEST_HEADERS: Final = _HOP_BY_HOP | {
    "accept-encoding", "api-key", "authorization", "content-encoding", "cookie", "expect", "host", "proxy-authorization", "x-api-key",
    "x-http-method-override", "x-original-url", "x-request-id", "x-rewrite-url",
}  # fmt: skip
PRIVATE_RESPONSE_HEADERS: Final = _HOP_BY_HOP | {"alt-svc", "date", "server", "set-cookie", "strict-transport-security", "x-request-id"}


class ModelIn(enum.Enum):
    """The part of an HTTP request that holds the model's name."""

    JSON = enum.auto()  # the body's `model` field
    FORM = enum.auto()  # the `model` field of a multipart form
    PATH = enum.auto()  # in place of `{model}`


class StreamFormat(enum.Enum):
    """The format of a route's server-sent events. Failover needs it to detect a stream's end and to compare a retry with earlier output."""

    OPENAI = enum.auto()
    ANTHROPIC = enum.auto()
    RESPONSES = enum.auto()
    OTHER = enum.auto()


class Task(enum.Enum):
    """The kind of work behind an HTTP route. Used to reject, for example, an embedding request to a model that only generates text."""

    GENERATE = "text generation"
    EMBED = "embeddings"
    RERANK = "reranking"
    TOKENIZE = "token counting"
    OTHER = "this route"


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP route that is forwarded to model servers. Paths under /v1 are relative to the server's base URL, all others to its root."""

    path: str
    task: Task = Task.OTHER
    stream: StreamFormat = StreamFormat.OTHER
    prompt_fields: tuple[str, ...] = ()  # the JSON fields that form the prompt, in order
    max_tokens_fields: tuple[str, ...] = ()  # those that limit the output, usual name first
    model_in: ModelIn = ModelIn.JSON
    method: str = "POST"

    def __hash__(self) -> int:
        return hash(self.path)  # each request looks its route up several times


CHAT: Final = Route(
    "/v1/chat/completions", Task.GENERATE, StreamFormat.OPENAI, ("tools", "messages"), ("max_tokens", "max_completion_tokens")
)
COMPLETIONS: Final = Route("/v1/completions", Task.GENERATE, StreamFormat.OPENAI, ("prompt",), ("max_tokens",))
EMBEDDINGS: Final = Route("/v1/embeddings", Task.EMBED)
RESPONSES: Final = Route("/v1/responses", Task.GENERATE, StreamFormat.RESPONSES, ("tools", "instructions", "input"), ("max_output_tokens",))
MESSAGES: Final = Route("/v1/messages", Task.GENERATE, StreamFormat.ANTHROPIC, ("tools", "system", "messages"), ("max_tokens",))
COUNT_TOKENS: Final = Route("/v1/messages/count_tokens", Task.TOKENIZE)
RERANK: Final = Route("/v1/rerank", Task.RERANK)
TOKENIZE: Final = Route("/tokenize", Task.TOKENIZE)
# A gateway's body for TOKENIZE has a chat or completion in this field, for the worker to unwrap.
COUNTED_REQUEST: Final = "roost_counted_request"
_LLAMA_LIMITS: Final = ("n_predict", "max_tokens", "max_completion_tokens")
LLAMA_COMPLETION: Final = Route("/completion", Task.GENERATE, StreamFormat.OTHER, ("prompt",), _LLAMA_LIMITS)
INFILL: Final = Route(
    "/infill", Task.GENERATE, StreamFormat.OTHER, ("input_extra", "input_prefix", "input_suffix", "prompt"), _LLAMA_LIMITS
)
DETOKENIZE: Final = Route("/detokenize", Task.TOKENIZE)
APPLY_TEMPLATE: Final = Route("/apply-template", Task.TOKENIZE)

ROUTES: Final = (
    CHAT,
    COMPLETIONS,
    EMBEDDINGS,
    RESPONSES,
    MESSAGES,
    COUNT_TOKENS,
    TOKENIZE,
    DETOKENIZE,
    LLAMA_COMPLETION,
    INFILL,
    APPLY_TEMPLATE,
    RERANK,
    Route("/v2/rerank"),
    Route("/rerank", Task.RERANK),
    Route("/v1/score"),
    Route("/score"),
    Route("/v1/audio/transcriptions", model_in=ModelIn.FORM),
    Route("/v1/audio/translations", model_in=ModelIn.FORM),
    Route("/v1/audio/speech"),
    Route("/v1/images/generations"),
    Route("/v1/images/edits", model_in=ModelIn.FORM),
    Route("/v1/images/variations", model_in=ModelIn.FORM),
    Route("/v2/models/{model}/infer", model_in=ModelIn.PATH),
    Route("/v2/models/{model}/versions/{version}/infer", model_in=ModelIn.PATH),
    Route("/v2/models/{model}/ready", model_in=ModelIn.PATH, method="GET"),
    Route("/v2/models/{model}/config", model_in=ModelIn.PATH, method="GET"),
    Route("/v2/models/{model}", model_in=ModelIn.PATH, method="GET"),
)

TEXT_ROUTES: Final = (CHAT, COMPLETIONS)
"""The routes of an engine without an HTTP server."""

CHOICE_ROUTES: Final = (*TEXT_ROUTES, LLAMA_COMPLETION, INFILL)  # a request may ask for several choices

TRANSLATED_PATHS: Final = frozenset({RESPONSES.path, MESSAGES.path, COUNT_TOKENS.path})
"""A gateway sends such a request again as a chat, if the server lacks the route."""

_BY_PATH: Final[Mapping[tuple[str, str], Route]] = {(route.method, route.path): route for route in ROUTES if "{" not in route.path}
_PATTERNS: Final = tuple(
    (route, re.compile(route.path.replace("{model}", "(?P<model>(?:(?!/versions/).)+?)").replace("{version}", r"\w[\w.-]*")))
    for route in ROUTES
    if route.model_in is ModelIn.PATH
)


def find_route(method: str, path: str) -> tuple[Route, str] | None:
    """Look up a request in ROUTES. Return the route and the path with any model name replaced by `{model}`, or None if not found."""
    if (route := _BY_PATH.get((method, path))) is not None:
        return route, path
    for route, pattern in _PATTERNS:
        if route.method == method and (found := pattern.fullmatch(path)):
            return route, f"{path[: found.start('model')]}{{model}}{path[found.end('model') :]}"
    return None


def counts_streamed_tokens(path: str) -> bool:
    """Return whether workers know which events of this path's streams hold tokens."""
    route = _BY_PATH.get(("POST", path))
    return route is not None and route.stream is not StreamFormat.OTHER


def model_in_path(path: str, template: str) -> str:
    """Extract the model name from a URL `path`. `template` is the same path with `{model}` in place of the name."""
    before, _, after = template.partition("{model}")
    return path[len(before) : len(path) - len(after)]


def route_for(spec: ModelSpec, method: str, path: str) -> Route:
    """Return the route for a request to the model `spec`. Raises InvalidField if the path is not allowed or the model cannot serve it."""
    found, routes = find_route(method, path), engine_kind(spec.engine).routes
    served = None if routes is None else routes(spec)
    if found is None or found[1] != path:
        if method == "POST" and (path in spec.extra_routes or path in (served or ())):
            return Route(path)
        raise InvalidField("path", f"{method} {path[:200]} is not forwarded to {spec.name}; to allow a POST, list it in options.routes")
    route = found[0]
    if served is not None and route.path not in served and path not in spec.extra_routes:
        fix = f"it serves {', '.join(sorted(served))}"
        if route.task is Task.RERANK and "pooling" in engine_kind(spec.engine).options:
            fix = 'use a reranker; if this file is one, set options.pooling = "rank"'
        raise InvalidField(
            "model", f"{spec.name} runs on {spec.preset or spec.engine} and does not support {route.task.value} ({path}); {fix}"
        )
    return route


def paths_of(*tasks: Task) -> frozenset[str]:
    """Return the URL paths of the forwarded HTTP routes that perform one of `tasks`, such as text generation or embedding."""
    return frozenset(route.path for route in ROUTES if route.task in tasks)


MISSING_ROUTE_STATUSES: Final = (404, 405, 501)


def is_translated(path: str) -> bool:
    """Return whether the gateway sends a request again as a chat completion if the model's server lacks its route."""
    return path.partition("?")[0] in (MESSAGES.path, COUNT_TOKENS.path, RESPONSES.path)


def input_bytes_of(http: HttpRequest) -> int:
    """Return the size of what is to be embedded, ranked or transcribed, or 0 for a generation and for a request that runs no model."""
    found = find_route(http.method, http.path)
    if found is None or found[0].task in (Task.GENERATE, Task.TOKENIZE):
        return 0
    return len(http.body)


@dataclass(slots=True)
class HttpRequest:
    """An HTTP request to forward to a model server. In `path`, the placeholder `{model}` stands for the model name."""

    path: str
    body: bytes = field(repr=False)
    headers: Headers = (("content-type", "application/json"),)
    method: str = "POST"
    is_stream: bool = False
    can_continue: bool = False  # after a failover, another server could resume the response
    is_deterministic: bool = False  # a rerun should give the same response
    has_generate_defaults: bool = False  # see ForwardRequest in worker.proto
    server_priority: int = 0  # for a server that is known to read one, unless the body has its own
    tenant_priority: int | None = None  # on a worker: the priority within the limit of its tenant, if it has one
    prefers_rerun: bool = False  # on a worker: see `stream_rules.prefers_rerun`


@dataclass(slots=True)
class HttpChunk:
    """A part of a model server's HTTP response. The first chunk carries the status and headers; later chunks have status 0."""

    body: bytes
    tokens: int = 0  # generated tokens in this chunk: 1 per event, unless the server reports usage
    is_stream: bool = False  # the body has complete server-sent events
    status: int = 0
    headers: Headers = ()
    is_continuation: bool = False  # the response resumes a generation that a failed worker began
    is_plain_text: bool = True  # known only to the worker: the stream so far has no tool call or reasoning


def in_chunks(body: bytes, status: int, headers: Headers, tokens: int) -> list[HttpChunk]:
    """Split a response that is not streamed. `tokens` counts its output."""
    first = HttpChunk(body[:CHUNK_BYTES], tokens, status=status, headers=headers)
    return [first, *(HttpChunk(body[at : at + CHUNK_BYTES]) for at in range(CHUNK_BYTES, len(body), CHUNK_BYTES))]


def header_of(headers: Headers, name: str) -> str:
    """Return the first header of that name, or ""."""
    for key, value in headers:
        if key == name:
            return value
    return ""


def scheduled_priority(priority: int) -> int:
    """Return the priority with which Roost queues a request. 0-9 is its own scale, and only the model server reads any other number."""
    return priority if 0 <= priority < PRIORITIES else 0


def lowest_first_fields(priority: int) -> Mapping[str, object]:
    """Return the request fields that keep Roost's order on a server that serves the lowest priority first, as vLLM does."""
    return {"priority": -priority} if scheduled_priority(priority) else {}
