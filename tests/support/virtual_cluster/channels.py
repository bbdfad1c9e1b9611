"""A stand-in for `grpc.aio`'s channel, whose own threads and sockets have no virtual clock. It runs on Roost's HTTP/2 client.

As in grpc/aio/_call.py, a call whose reader is cancelled ends, and reading a cancelled call raises CancelledError.
"""

import asyncio
from functools import partial, partialmethod

import grpc

from roost.infra.rpc.channels import RETRIES
from roost.infra.rpc.h2.client.channel import NativeChannel

READY, CONNECTING = grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.CONNECTING


def rpc_error(code, details):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class Call:
    def __init__(self, channel, method, write, read, request=None, *, timeout=None, metadata=None):
        self._serialize = write
        self._connection = self._stream = None
        self._opening = asyncio.create_task(self._open(channel, method, read, request, timeout, metadata or ()))
        channel.opening.add(self._opening)
        self._opening.add_done_callback(channel.opening.discard)

    async def _open(self, channel, method, read, request, timeout_s, metadata):
        """Return the error if the call cannot begin."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout_s) as limit:
                await channel.connect()
            left_s = None if timeout_s is None else limit.when() - loop.time()
            self._connection, self._stream = channel.native.begin(method, read, left_s, tuple(metadata))
        except TimeoutError:
            return rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        except grpc.aio.AioRpcError as error:
            return error
        if request is not None:
            self._connection.send(self._stream.stream_id, self._serialize(request), is_last=True)
        return None

    async def _opened(self):
        if (error := await self._opening) is not None:
            raise error

    async def read(self):
        try:
            await self._opened()
            return await self._stream.read()
        except asyncio.CancelledError:
            self.cancel()
            raise
        except grpc.aio.AioRpcError as error:
            if error.details() == "Locally cancelled by application!":
                raise asyncio.CancelledError from None
            raise

    async def write(self, request):
        await self._opened()
        while not (self.done() or self._connection.is_writable(self._stream.stream_id)):
            await self._connection.next_flush()
        if self.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        self._connection.send(self._stream.stream_id, self._serialize(request))

    async def done_writing(self):
        await self._opening
        if not self.done():
            self._connection._h2.send_data(self._stream.stream_id, b"", end_stream=True)
            self._connection._flush_soon()

    async def code(self):
        error = await self._opening
        return await self._stream.code() if error is None else error.code()

    def done(self):
        return self._opening.done() and (self._stream is None or self._stream.done())

    def cancel(self):
        return self._opening.cancel() if self._stream is None else self._stream.cancel()

    async def _only_response(self):
        response = await self.read()
        await self.read()
        return response

    def __await__(self):
        return self._only_response().__await__()

    async def __aiter__(self):
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response


class Channel:
    """It retries only calls that have found no connection."""

    def __init__(self, target, options=(), **_):
        self.native = NativeChannel(target, None)
        self.opening = set()
        self.get_state, self.wait_for_state_change = self.native.get_state, self.native.wait_for_state_change
        self._retries = RETRIES if "grpc.service_config" in dict(options) else 0

    async def connect(self):
        for attempt in range(self._retries + 1):
            await asyncio.sleep(attempt and 0.025 * 2**attempt)
            while (state := self.get_state(try_to_connect=True)) is CONNECTING:
                await self.wait_for_state_change(state)
            if state is READY:
                return
        raise rpc_error(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")

    def _method(self, method, request_serializer=bytes, response_deserializer=bytes, **_):
        return partial(Call, self, method, request_serializer, response_deserializer)

    unary_unary = unary_stream = stream_unary = stream_stream = partialmethod(_method)

    async def close(self, grace=None):
        for task in list(self.opening):
            task.cancel()
        await self.native.close()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()
