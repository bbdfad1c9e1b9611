"""The clients for applications, which call a gateway's `roost.api.v1.Inference` and return its messages."""

import asyncio
import os
from collections.abc import AsyncGenerator, Generator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Self, Unpack

import grpc

from roost.api.v1 import inference_pb2 as wire
from roost.api.v1.inference_pb2_grpc import InferenceStub
from roost.client.api_requests import (
    CallOptions,
    ChatOptions,
    Messages,
    TextOptions,
    chat_request,
    complete_request,
    embed_request,
    rerank_request,
)
from roost.cluster.errors import InvalidField, RoostError
from roost.infra.errors import RemoteError, from_rpc_error

if TYPE_CHECKING:
    from roost.api.v1.inference_pb2_grpc import InferenceAsyncStub

DEFAULT_ADDRESS: Final = "127.0.0.1:9080"
KEY_VARIABLE: Final = "ROOST_API_KEY"
LIST_TIMEOUT_S: Final = 30.0
# The statuses that gRPC gives by itself, with their reasons and messages.
_LOCAL_ERRORS: Final = {
    grpc.StatusCode.DEADLINE_EXCEEDED: ("TIMED_OUT", "the call to {address} did not finish within its timeout_s"),
    grpc.StatusCode.UNAVAILABLE: (
        "CLUSTER_UNREACHABLE",
        "no gateway answers at {address}; check its gRPC port, and set `tls` only if the gateway has a certificate ({details})",
    ),
    grpc.StatusCode.UNIMPLEMENTED: (
        "CLUSTER_UNREACHABLE",
        "{address} is no gateway of Roost 0.5 or later; use a gateway's gRPC port, which is 9080 by default",
    ),
}
_CHANNEL_OPTIONS: Final = (("grpc.max_receive_message_length", -1), ("grpc.max_reconnect_backoff_ms", 1000))


class _Gateway:
    """A gateway's address, and the credentials for it."""

    def __init__(self, address: str, api_key: str | None, tls: bool | grpc.ChannelCredentials) -> None:  # noqa: FBT001
        if address.startswith(("http://", "https://")):
            raise InvalidField("address", f"must be the gateway's gRPC port, such as {DEFAULT_ADDRESS}, and no URL")
        key = (os.environ.get(KEY_VARIABLE, "") if api_key is None else api_key).strip().removeprefix("Bearer ")
        if not (key.isascii() and key.isprintable()):
            raise InvalidField("api_key", "has characters that no key has")
        if not isinstance(tls, bool | grpc.ChannelCredentials | None):
            raise TypeError("tls must be True, or grpc.ssl_channel_credentials(PEM) with the bytes of your authority's certificate")
        self.address = address
        self.metadata = (("authorization", f"Bearer {key}"),) if key else ()
        self.credentials = grpc.ssl_channel_credentials() if tls is True else tls or None

    def error_of(self, error: grpc.RpcError) -> RoostError:
        """Return the error that the gateway has raised, or one that says why it did not answer."""
        found = from_rpc_error(error)
        if not isinstance(found, RemoteError):
            return found
        reason = found.remote_reason or found.reason
        if not found.remote_reason and found.code in _LOCAL_ERRORS:
            reason, message = _LOCAL_ERRORS[found.code]
            found.args = (message.format(address=self.address, details=error.details()),)
        found.reason = reason  # type: ignore[misc]
        return found


class Client:
    """Calls a gateway. It may be shared by threads. Errors are those of `roost.cluster.errors`, or else RemoteError.

    `api_key` defaults to $ROOST_API_KEY. `tls` is True to trust the system's authorities, or gRPC's credentials for any other.
    """

    def __init__(self, address: str = DEFAULT_ADDRESS, api_key: str | None = None, *, tls: bool | grpc.ChannelCredentials = False) -> None:
        self._gateway = _Gateway(address, api_key, tls)
        if self._gateway.credentials is None:
            self._channel = grpc.insecure_channel(address, _CHANNEL_OPTIONS)
        else:
            self._channel = grpc.secure_channel(address, self._gateway.credentials, _CHANNEL_OPTIONS)
        self._stub = InferenceStub(self._channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel the open calls, and close the connection."""
        self._channel.close()

    def chat(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> wire.ChatResponse:
        """Return the next message of a conversation."""
        return self._call(self._stub.Chat, chat_request(model, messages, options), options)

    def stream_chat(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> Generator[wire.StreamEvent]:
        """Yield the events of the next message. Closing the generator cancels the request."""
        return self._stream("StreamChat", chat_request(model, messages, options), options)

    def complete(self, model: str, prompt: str, **options: Unpack[TextOptions]) -> wire.CompleteResponse:
        """Continue a text."""
        return self._call(self._stub.Complete, complete_request(model, prompt, options), options)

    def stream_complete(self, model: str, prompt: str, **options: Unpack[TextOptions]) -> Generator[wire.StreamEvent]:
        """Yield the events of a text's continuation. Closing the generator cancels the request."""
        return self._stream("StreamComplete", complete_request(model, prompt, options), options)

    def embed(
        self, model: str, inputs: str | Sequence[str], *, dimensions: int | None = None, **options: Unpack[CallOptions]
    ) -> wire.EmbedResponse:
        """Return an embedding for each text."""
        return self._call(self._stub.Embed, embed_request(model, inputs, dimensions, options), options)

    def rerank(
        self, model: str, query: str, documents: Sequence[str], *, top_n: int | None = None, **options: Unpack[CallOptions]
    ) -> wire.RerankResponse:
        """Order documents by their relevance to a query."""
        return self._call(self._stub.Rerank, rerank_request(model, query, documents, top_n, options), options)

    def count_tokens(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> int:
        """Return the prompt tokens that `chat` would have with the same arguments."""
        request = wire.CountTokensRequest(chat=chat_request(model, messages, options))
        response = self._call(self._stub.CountTokens, request, options)
        return response.tokens

    def models(self, *, timeout_s: float = LIST_TIMEOUT_S) -> list[wire.Model]:
        """Return the models that the API key can use."""
        models: list[wire.Model] = []
        request = wire.ListModelsRequest()
        while True:
            page = self._call(self._stub.ListModels, request, {"timeout_s": timeout_s})
            models += page.models
            if not page.next_page_token:
                return models
            request.page_token = page.next_page_token

    def _call[Request, Response](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request, options: CallOptions
    ) -> Response:
        try:
            return method(request, timeout=options.get("timeout_s"), metadata=self._gateway.metadata)
        except grpc.RpcError as error:
            raise self._gateway.error_of(error) from None

    def _stream(self, method: str, request: object, options: CallOptions) -> Generator[wire.StreamEvent]:
        call = getattr(self._stub, method)(request, timeout=options.get("timeout_s"), metadata=self._gateway.metadata)
        try:
            yield from call
        except grpc.RpcError as error:
            raise self._gateway.error_of(error) from None
        finally:
            call.cancel()


class _Connection(NamedTuple):
    loop: asyncio.AbstractEventLoop
    channel: grpc.aio.Channel
    stub: InferenceAsyncStub


class AsyncClient:
    """`Client` for asyncio. It connects at its first call, and serves one event loop at a time."""

    def __init__(self, address: str = DEFAULT_ADDRESS, api_key: str | None = None, *, tls: bool | grpc.ChannelCredentials = False) -> None:
        self._gateway = _Gateway(address, api_key, tls)
        self._connection: _Connection | None = None

    @property
    def _stub(self) -> InferenceAsyncStub:
        """The stub for the running event loop. A channel works only in the loop that has made it."""
        loop = asyncio.get_running_loop()
        if self._connection is None or self._connection.loop is not loop:
            gateway = self._gateway
            if gateway.credentials is None:
                channel = grpc.aio.insecure_channel(gateway.address, _CHANNEL_OPTIONS)
            else:
                channel = grpc.aio.secure_channel(gateway.address, gateway.credentials, _CHANNEL_OPTIONS)
            self._connection = _Connection(loop, channel, InferenceStub(channel))
        return self._connection.stub

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel the open calls, and close the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.channel.close(None)

    async def chat(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> wire.ChatResponse:
        """Return the next message of a conversation."""
        return await self._call(self._stub.Chat, chat_request(model, messages, options), options)

    def stream_chat(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> AsyncGenerator[wire.StreamEvent]:
        """Yield the events of the next message. Closing the generator cancels the request."""
        return self._stream("StreamChat", chat_request(model, messages, options), options)

    async def complete(self, model: str, prompt: str, **options: Unpack[TextOptions]) -> wire.CompleteResponse:
        """Continue a text."""
        return await self._call(self._stub.Complete, complete_request(model, prompt, options), options)

    def stream_complete(self, model: str, prompt: str, **options: Unpack[TextOptions]) -> AsyncGenerator[wire.StreamEvent]:
        """Yield the events of a text's continuation. Closing the generator cancels the request."""
        return self._stream("StreamComplete", complete_request(model, prompt, options), options)

    async def embed(
        self, model: str, inputs: str | Sequence[str], *, dimensions: int | None = None, **options: Unpack[CallOptions]
    ) -> wire.EmbedResponse:
        """Return an embedding for each text."""
        return await self._call(self._stub.Embed, embed_request(model, inputs, dimensions, options), options)

    async def rerank(
        self, model: str, query: str, documents: Sequence[str], *, top_n: int | None = None, **options: Unpack[CallOptions]
    ) -> wire.RerankResponse:
        """Order documents by their relevance to a query."""
        return await self._call(self._stub.Rerank, rerank_request(model, query, documents, top_n, options), options)

    async def count_tokens(self, model: str, messages: Messages, **options: Unpack[ChatOptions]) -> int:
        """Return the prompt tokens that `chat` would have with the same arguments."""
        request = wire.CountTokensRequest(chat=chat_request(model, messages, options))
        response = await self._call(self._stub.CountTokens, request, options)
        return response.tokens

    async def models(self, *, timeout_s: float = LIST_TIMEOUT_S) -> list[wire.Model]:
        """Return the models that the API key can use."""
        models: list[wire.Model] = []
        request = wire.ListModelsRequest()
        while True:
            page = await self._call(self._stub.ListModels, request, {"timeout_s": timeout_s})
            models += page.models
            if not page.next_page_token:
                return models
            request.page_token = page.next_page_token

    async def _call[Request, Response](
        self, method: grpc.aio.UnaryUnaryMultiCallable[Request, Response], request: Request, options: CallOptions
    ) -> Response:
        try:
            return await method(request, timeout=options.get("timeout_s"), metadata=self._gateway.metadata)
        except grpc.RpcError as error:
            raise self._gateway.error_of(error) from None

    async def _stream(self, method: str, request: object, options: CallOptions) -> AsyncGenerator[wire.StreamEvent]:
        call = getattr(self._stub, method)(request, timeout=options.get("timeout_s"), metadata=self._gateway.metadata)
        try:
            async for event in call:
                yield event
        except grpc.RpcError as error:
            raise self._gateway.error_of(error) from None
        finally:
            call.cancel()
