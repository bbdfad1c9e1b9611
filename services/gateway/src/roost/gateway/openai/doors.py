"""The HTTP side of OpenAI's API: bodies in, answers out, piece by piece. A client that leaves ends its generation; one that reads slowly
slows it down.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, aclosing, nullcontext
from typing import Final, Protocol

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from roost.client import Event, RoostClient
from roost.cluster.errors import InvalidField, RoostError, UnknownModel
from roost.cluster.names import nearest_names
from roost.cluster.worker_state import CatalogueModel
from roost.gateway.generations import GatewayRequest, Generations
from roost.gateway.openai.answering import Writing
from roost.gateway.openai.asking import Body, Question, read_body, read_chat, read_completion, read_embedding
from roost.gateway.openai.naming import header, naming, request_id_of
from roost.gateway.openai.refusals import Refusal, refusal_of
from roost.gateway.openai.responding import ResponseWriting
from roost.gateway.openai.responses import read_response
from roost.gateway.openai.together import together
from roost.gateway.openai.unpacking import unpacked
from roost.gateway.openai.ways import WAYS, way_meant
from roost.service.process.request_memory import clear_tracebacks
from roost.service.telemetry.logs import get_logger
from roost.service.telemetry.tracing import enter_trace

PROTOCOL: Final = "openai"
SENT: Final = 2  # copies of a text on its way to a worker: the message and its bytes
COPIES: Final = SENT + 1  # of a body while its request is served
HELD_BYTES: Final = 65_536  # of a body are counted together: it may come byte by byte
_JSON: Final = b"application/json"
_EVENTS: Final = b"text/event-stream; charset=utf-8"

Headers = list[tuple[bytes, bytes]]


class ClientDisconnected(Exception):
    """The client has gone before its request was whole."""


class AnswerText(Protocol):
    """One text of an answer: `part` is what a client is sent of an event, `keep` is for an answer in one piece."""

    def part(self, event: Event) -> bytes: ...

    def keep(self, event: Event) -> None: ...


class AnswerInMaking(Protocol):
    """An answer in the making, as one of OpenAI's endpoints tells it."""

    worker_id: str
    action: str

    @property
    def choices(self) -> Sequence[AnswerText]: ...

    @property
    def is_over(self) -> bool: ...

    def whole(self) -> bytes: ...


Read = Callable[[Body], Question]
Write = Callable[[Question, str, int], AnswerInMaking]


class TextDoor:
    """One endpoint that makes text, as an ASGI application: `read` makes a question of its body, `write` tells the answer."""

    def __init__(self, generations: Generations, read: Read, write: Write, *, max_body_bytes: int) -> None:
        self._generations = generations
        self._read = read
        self._write = write
        self._max_body_bytes = max_body_bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        answer = _Answer(send, request_id_of(scope))
        with ExitStack() as held:
            try:
                sent = await _body(scope, receive, self._max_body_bytes, lambda size: held.enter_context(self._holding(size)))
                body = unpacked(sent, header(scope, b"content-encoding"), self._max_body_bytes)
                if len(body) > len(sent):
                    held.enter_context(self._holding(len(body) - len(sent)))
                del sent
            except ClientDisconnected:
                return
            except RoostError as error:
                await answer.refuse(refusal_of(error))
                return
            answering = asyncio.ensure_future(self._answer(scope, body, answer))
            del body  # its text is held as long as it is needed
            await self._until_left(answering, receive)

    def _holding(self, size_bytes: int, copies: int = COPIES) -> AbstractContextManager[None]:
        return self._generations.request_memory.holding(copies * size_bytes)

    @staticmethod
    async def _until_left(answering: asyncio.Future[None], receive: Receive) -> None:
        """Who leaves ends it."""
        leaving = asyncio.ensure_future(_left(receive))
        try:
            await asyncio.wait({answering, leaving}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            leaving.cancel()
            if not answering.done():
                answering.cancel()
                await asyncio.wait({answering})
        if not answering.cancelled():
            answering.result()

    async def _answer(self, scope: Scope, body: bytes, answer: _Answer) -> None:
        try:
            question, asked = self._understood(scope, body, answer.request_id)
            size_bytes = len(body)
            del body
            writing = self._write(question, answer.request_id, int(time.time()))
            make = _stream if question.is_streamed else _keep
            with self._holding(size_bytes, (question.copies - 1) * SENT) if question.copies > 1 else nullcontext():
                await together(
                    [make(self._generations.run(one), choice, writing, answer) for one, choice in zip(asked, writing.choices, strict=True)]
                )
            if not question.is_streamed:
                await _tell_whole(writing, answer)
        except RoostError as error:
            clear_tracebacks(error)
            await answer.refuse(refusal_of(error))
        except Exception:  # noqa: BLE001 - the border of the process: a bug costs one request
            get_logger().exception("request_broke", request_id=answer.request_id)
            await answer.refuse(Refusal(500, "server_error", "internal", f"internal error; the log has it as {answer.request_id}"))

    def _understood(self, scope: Scope, body: bytes, request_id: str) -> tuple[Question, list[GatewayRequest]]:
        """Raises InvalidField, of which the log has heard."""
        try:
            question = self._read(read_body(body))
            return question, _asked(scope, question, request_id)
        except RoostError as error:
            self._generations.log_rejection(PROTOCOL, request_id, error)
            raise


class _Answer:
    """State: whether the head was sent, after which a refusal can only be an event."""

    def __init__(self, send: Send, request_id: str) -> None:
        self._send = send
        self.request_id = request_id
        self.has_begun = False

    async def begin(self, status: int, kind: bytes, more: Sequence[tuple[bytes, bytes]] = ()) -> None:
        headers = [(b"content-type", kind), (b"x-request-id", self.request_id.encode("latin-1", "replace")), *more]
        self.has_begun = True
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    def write(self, part: bytes, *, is_last: bool = False) -> Awaitable[None]:
        """Over when the connection takes more."""
        return self._send({"type": "http.response.body", "body": part, "more_body": not is_last})

    async def refuse(self, refusal: Refusal) -> None:
        if self.has_begun:
            await self.write(refusal.event(), is_last=True)
            return
        body = refusal.body()
        await self.begin(refusal.status, _JSON, [(b"content-length", str(len(body)).encode()), *refusal.headers()])
        await self.write(body, is_last=True)


async def _stream(events: AsyncGenerator[Event, None], choice: AnswerText, writing: AnswerInMaking, answer: _Answer) -> None:
    async with aclosing(events):
        async for event in events:
            part = choice.part(event)
            if not part:
                continue
            if not answer.has_begun:
                await answer.begin(200, _EVENTS, [(b"cache-control", b"no-cache"), (b"x-accel-buffering", b"no"), *_made_by(writing)])
            await answer.write(part, is_last=writing.is_over)


async def _keep(events: AsyncGenerator[Event, None], choice: AnswerText, _: AnswerInMaking, __: _Answer) -> None:
    async with aclosing(events):
        async for event in events:
            choice.keep(event)


async def _tell_whole(writing: AnswerInMaking, answer: _Answer) -> None:
    body = writing.whole()
    await answer.begin(200, _JSON, [(b"content-length", str(len(body)).encode()), *_made_by(writing)])
    await answer.write(body, is_last=True)


def _made_by(writing: AnswerInMaking) -> Headers:
    return [(b"x-roost-worker", writing.worker_id.encode("latin-1", "replace")), (b"x-roost-action", writing.action.encode())]


def _asked(scope: Scope, question: Question, request_id: str) -> list[GatewayRequest]:
    """A request for each text of the answer, all with names and seeds of their own."""
    priority = header(scope, b"x-roost-priority")
    if priority:
        if not priority.isdecimal():
            raise InvalidField("x-roost-priority", f"must be 0-9 (got {priority[:20]!r})")
        question.options["priority"] = int(priority[:4])
    asked = []
    for index in range(question.choices):
        prompt, copy = divmod(index, question.copies)
        options, seed = question.options.copy(), question.options.get("seed")
        if seed is not None:
            options["seed"] = (seed + copy) % 2**32
        name = f"{request_id}-{index}" if index else request_id
        asked.append(GatewayRequest(PROTOCOL, question.model, question.prompts[prompt], name, options, question.user))
    return asked


async def _body(scope: Scope, receive: Receive, most: int, hold: Callable[[int], None]) -> bytes:
    """`hold` is told of every further so many bytes. Raises Left; InvalidField for a body that is too long, of which no more is read, and
    nothing where its length was told; what `hold` raises.
    """
    too_long = InvalidField("body", f"has more than {most} bytes, the most that is read")
    if int(header(scope, b"content-length") or 0) > most:
        raise too_long
    body, held = bytearray(), 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnected
        body += message.get("body", b"")
        if len(body) > most:
            raise too_long
        is_whole = not message.get("more_body", False)
        if is_whole or len(body) - held >= HELD_BYTES:
            hold(len(body) - held)
            held = len(body)
        if is_whole:
            return bytes(body)


async def _left(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


class Listing:
    """/v1/models: every model that the cluster knows, as the scheduler tells it now."""

    def __init__(self, client: RoostClient) -> None:
        self._client = client

    async def all(self, _: Request) -> Response:
        return _json({"object": "list", "data": list((await self._entries()).values())})

    async def one(self, request: Request) -> Response:
        name = request.path_params["name"]
        entries = await self._entries()
        if name not in entries:
            raise UnknownModel(name, nearest_names(name, entries))
        return _json(entries[name])

    async def _entries(self) -> dict[str, dict[str, object]]:
        return {name: _entry(name, model.model) for model in await self._client.models() for name in model.names}


def _entry(name: str, model: CatalogueModel) -> dict[str, object]:
    """`root` is what the name means, where it is an alias."""
    return {"id": name, "object": "model", "created": 0, "owned_by": f"roost:{model.engine}", "root": model.name}


def _json(value: object, status: int = 200, headers: Headers | None = None) -> Response:
    response = Response(json.dumps(value, ensure_ascii=False), status, media_type="application/json")
    response.raw_headers.extend(headers or [])
    return response


async def _refused(_: Request, error: Exception) -> Response:
    assert isinstance(error, RoostError)  # noqa: S101  # as it is registered
    refusal = refusal_of(error)
    return Response(refusal.body(), refusal.status, dict(_texts(refusal.headers())), "application/json")


async def _no_such_way(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)  # noqa: S101  # as it is registered
    told, headers = f"there is {', '.join(WAYS)}", dict(error.headers or {})
    if "Allow" in headers:
        told = f"{request.url.path} is not asked by {request.method}, but by {headers['Allow']}"
    refusal = Refusal(error.status_code, "invalid_request_error", "unknown_url", told)
    return Response(refusal.body(), refusal.status, headers, "application/json")


def _texts(headers: Headers) -> list[tuple[str, str]]:
    return [(name.decode(), value.decode()) for name, value in headers]


_MAKING: Final[Mapping[str, tuple[Read, Write]]] = {
    "completions": (read_completion, Writing),
    "chat/completions": (read_chat, Writing),
    "embeddings": (read_embedding, Writing),
    "responses": (read_response, ResponseWriting),
}


def openai_application(client: RoostClient, generations: Generations, *, max_body_bytes: int) -> ASGIApp:
    """Every way there is. What makes text is called without Starlette's layers, each of which would look at each token."""
    listing = Listing(client)
    doors = {f"/v1/{way}": TextDoor(generations, read, write, max_body_bytes=max_body_bytes) for way, (read, write) in _MAKING.items()}

    async def healthy(_: Request) -> Response:
        """For whoever spreads clients among gateways: one that stops gets no more."""
        return _json({"status": "stopping"}, 503) if generations.is_stopping else _json({"status": "ok"})

    handlers: dict[type[Exception], Callable[[Request, Exception], Awaitable[Response]]] = {
        RoostError: _refused,
        HTTPException: _no_such_way,
    }
    others = Starlette(
        routes=[
            *(Route(path, door, methods=["POST"]) for path, door in doors.items()),  # for the refusal of other methods
            Route("/v1/models", listing.all),
            Route("/v1/models/{name:path}", listing.one),
            *(Route(path, healthy) for path in ("/", "/health", "/healthz")),
        ],
        exception_handlers=handlers,
    )

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"] not in doors:
            scope["path"] = way_meant(scope["path"])
        door = doors.get(scope["path"]) if scope["type"] == "http" and scope["method"] == "POST" else None
        if door is not None:
            enter_trace(scope["headers"])
            await door(scope, receive, send)
        else:
            await others(scope, receive, naming(scope, send) if scope["type"] == "http" else send)

    return application
