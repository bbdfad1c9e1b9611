"""Serve the web console's playground: check the HTTP request for one turn of a conversation, and relay the generation's events.

Only a gateway has a playground, because only a gateway enforces the API's limits. Other processes link to a gateway's console.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Final, NamedTuple, Protocol

lazy from starlette.requests import ClientDisconnect, Request

from roost.cluster.chat import ChatMessage
from roost.cluster.errors import InvalidField, NoCapacity, NotAllowed, RoostError
from roost.cluster.names import check_model_name
from roost.console.snapshot_cache import result_of, run_in_loop, start_in_loop
from roost.console.view_model import Json
from roost.infra.auth import callers
from roost.infra.auth.callers import Caller
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpCaller
from roost.infra.telemetry.exposition import SCRAPE_TIMEOUT_S
from roost.infra.telemetry.logs import get_logger
lazy from roost.infra.http.server import read_body

RUN_METHOD: Final = "/roost.api.v1.Inference/Chat"  # a role that may call this method may use the playground, as for the HTTP API
MAX_BODY_BYTES: Final = 512 * 1024  # a conversation of about 100,000 tokens
MAX_TOKENS: Final = 2048
MAX_TEMPERATURE: Final = 2
MAX_RESPONSE_BYTES: Final = 1024 * 1024  # of all events of one prompt; bounds the queue if a model server ignores `max_tokens`
MAX_RUNNING: Final = 8
MAX_LISTED_MODELS: Final = 1000
KEEPALIVE_S: Final = 0.25  # the key of a prompt that has no tokens yet is checked this often


class PlaygroundPrompt(NamedTuple):
    """A prompt from the playground form. `is_chat`: send `text` as a user's chat message, not as raw text to continue."""

    model: str
    text: str
    max_tokens: int
    is_chat: bool
    history: tuple[ChatMessage, ...] = ()  # the system prompt and the earlier turns, which only the page keeps
    temperature: float | None = None  # None: the model's own


class PlaygroundBackend(Protocol):
    """Runs the playground's prompts in the event loop. `max_body_bytes` is the limit of the gateway's API on a request's size."""

    max_body_bytes: int

    async def models(self, *, only_chat: bool) -> Sequence[str]:
        """Return the names of the models that the current caller may use, loaded ones first. Raises RoostError."""
        ...

    def run(self, prompt: PlaygroundPrompt) -> AsyncGenerator[dict[str, Json]]:
        """Run a prompt for the current caller, and yield the events for the page. Close the generator to cancel. Raises RoostError."""
        ...


class PlaygroundRelay:
    """Connects the console to a PlaygroundBackend. Create it in the backend's event loop, and call it from another."""

    def __init__(self, backend: PlaygroundBackend) -> None:
        self._backend = backend
        self._loop = asyncio.get_running_loop()
        self._running = 0
        self.max_body_bytes = min(MAX_BODY_BYTES, backend.max_body_bytes)

    async def models(self, caller: Caller, *, only_chat: bool = False) -> Sequence[str]:
        """Return the names of the models that the caller may use. Raises RoostError."""

        async def as_caller() -> Sequence[str]:
            callers.caller.set(caller)  # in this task's own context
            return await self._backend.models(only_chat=only_chat)

        return await run_in_loop(self._loop, as_caller())

    async def form(self, caller: Caller) -> bytes:
        """Return the model names and size limits for the web console's prompt form, as JSON. Raises RoostError."""
        models = await self.models(caller, only_chat=True)
        return json.dumps({"models": models[:MAX_LISTED_MODELS], "max_tokens": MAX_TOKENS, "max_bytes": self.max_body_bytes}).encode()

    async def run(self, prompt: PlaygroundPrompt, caller: Caller) -> AsyncGenerator[bytes]:
        """Yield a prompt's events as JSON, and b"" after each KEEPALIVE_S without one. Close the generator to cancel the prompt.

        Raises RoostError, including NoCapacity if MAX_RUNNING prompts are running.
        """
        if self._running >= MAX_RUNNING:
            raise NoCapacity(f"the playground is already running {MAX_RUNNING} prompts", 1.0)
        events = asyncio.Queue[bytes | None]()
        loop = asyncio.get_running_loop()

        def put(event: bytes | None) -> None:
            with suppress(RuntimeError):  # the metrics port has closed
                loop.call_soon_threadsafe(events.put_nowait, event)

        future = start_in_loop(self._loop, self._produce(prompt, caller, put))
        future.add_done_callback(lambda _: put(None))
        self._running += 1
        try:
            while (event := await _next_event(events)) is not None:
                yield event
            await result_of(future)
        finally:
            self._running -= 1
            future.cancel()

    async def _produce(self, prompt: PlaygroundPrompt, caller: Caller, put: Callable[[bytes], None]) -> None:
        callers.caller.set(caller)  # in this task's own context; the caller's tenant determines the limits
        size_bytes = 0
        async with aclosing(self._backend.run(prompt)) as generation:
            async for event in generation:
                encoded = json.dumps(event).encode()
                size_bytes += len(encoded)
                if size_bytes > MAX_RESPONSE_BYTES:
                    raise InvalidField("max_tokens", f"the response exceeds the playground's {MAX_RESPONSE_BYTES} bytes; use the API")
                put(encoded)


async def _next_event(events: asyncio.Queue[bytes | None]) -> bytes | None:
    try:
        return await asyncio.wait_for(events.get(), KEEPALIVE_S)
    except TimeoutError:
        return b""


def check_reachable(browser: HttpCaller, config: AccessConfig) -> None:
    """Raise NotAllowed if a remote browser uses the prompt playground of a gateway that has no authentication.

    The metrics port is often open to a network that the API is not. A host name in the URL may be an attacker's (DNS rebinding).
    """
    if not config.authenticates and not browser.is_local:
        raise NotAllowed(
            "a browser",
            "use the playground from another machine, by host name or through a proxy without authentication: open the console at "
            "127.0.0.1 (ssh -L), or start the gateway with --tokens and --metrics-tls",
        )


def check_same_origin(request: Request) -> None:
    """Prevent cross-site request forgery: raise NotAllowed if a page of another origin sent the request."""
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    origin_matches = origin is None or origin.partition("://")[2] == request.headers.get("host")  # for browsers without Sec-Fetch-Site
    if not (origin_matches if site is None else site == "same-origin"):
        raise NotAllowed("a page of another origin", "use the console: call the gateway's API instead")


def log_denial(method: str, browser: HttpCaller, error: RoostError) -> None:
    """Log that a browser was not allowed to make a request, with the same fields as a denied API call."""
    unidentified = "unknown token" if browser.authorization else "nobody"
    caller = error.caller if isinstance(error, NotAllowed) else unidentified
    get_logger().warning("call_refused", method=method, caller=caller, peer=browser.address)


async def checked_body(request: Request, max_bytes: int) -> bytes:
    """Read the body of a request to the console. Raises InvalidField if it is late, or exceeds `max_bytes`."""
    try:
        body = await asyncio.wait_for(read_body(request, max_bytes), SCRAPE_TIMEOUT_S)
    except (TimeoutError, ClientDisconnect) as error:
        raise InvalidField("body", "did not arrive in time") from error
    if body is None:
        raise InvalidField("body", f"has more than {max_bytes} bytes. Use the API for longer prompts")
    return body


def check_is_json(content_type: str) -> None:
    """Raise InvalidField for another content type. Another site can send JSON only after a CORS preflight, which the console rejects."""
    if content_type.partition(";")[0].strip().lower() != "application/json":
        raise InvalidField("Content-Type", "must be application/json")


def parse_prompt(body: bytes, content_type: str) -> PlaygroundPrompt:
    """Validate the JSON body of a playground request. Raises InvalidField."""
    check_is_json(content_type)
    try:
        fields = json.loads(body)
    except ValueError, RecursionError:
        fields = None
    if not isinstance(fields, dict):
        raise InvalidField("body", "must be a JSON object")
    model, text, max_tokens, is_chat = fields.get("model"), fields.get("prompt"), fields.get("max_tokens"), fields.get("chat", True)
    if not isinstance(model, str):
        raise InvalidField("model", "is required, as a string")
    if not isinstance(text, str) or not text:
        raise InvalidField("prompt", "is required, as a string")
    if type(max_tokens) is not int or not 1 <= max_tokens <= MAX_TOKENS:
        raise InvalidField("max_tokens", f"must be a whole number from 1 to {MAX_TOKENS}")
    if not isinstance(is_chat, bool):
        raise InvalidField("chat", "must be true or false")
    temperature = fields.get("temperature")
    if temperature is not None and (type(temperature) not in (int, float) or not 0 <= temperature <= MAX_TEMPERATURE):
        raise InvalidField("temperature", f"must be a number from 0 to {MAX_TEMPERATURE}")
    return PlaygroundPrompt(check_model_name(model), _valid(text), max_tokens, is_chat, _history(fields.get("history", [])), temperature)


def _history(given: object) -> tuple[ChatMessage, ...]:
    def is_message(each: object) -> bool:
        return isinstance(each, dict) and each.get("role") in ("system", "user", "assistant") and isinstance(each.get("content"), str)

    if not isinstance(given, list) or not all(map(is_message, given)):
        raise InvalidField("history", "must be a list of messages, each with a role and a content")
    return tuple(ChatMessage(each["role"], _valid(each["content"])) for each in given)


def _valid(text: str) -> str:
    """Replace lone surrogates, which JSON allows."""
    return text.encode("utf-8", "replace").decode()
