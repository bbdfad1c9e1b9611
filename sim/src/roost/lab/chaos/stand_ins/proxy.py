"""A gRPC proxy in front of a worker: `python -m roost.lab.chaos.stand_ins.proxy PORT WORKER_ADDRESS`.

On a signal, it stalls Forward streams without closing them, while the worker keeps reporting as healthy.
"""

import asyncio
import sys
from typing import Final

import grpc

from roost.lab.chaos.stand_ins.behaviour import SignalledBehaviour
from roost.v1 import worker_pb2_grpc
from roost.v1.worker_pb2 import DESCRIPTOR, ForwardRequest, ForwardResponse

SERVICE: Final = DESCRIPTOR.services_by_name["Worker"].full_name


class WorkerProxy:
    """Relays Forward calls to a worker. For chaos tests, a signal to this process makes it stall the responses."""

    def __init__(self, worker: worker_pb2_grpc.WorkerAsyncStub) -> None:
        self._worker = worker
        self._behaviour = SignalledBehaviour()

    async def forward(self, request: ForwardRequest, context: grpc.aio.ServicerContext[ForwardRequest, ForwardResponse]) -> None:
        """Proxy a Forward call to the worker. If a fault is injected, hang after a set number of tokens to imitate a stuck worker."""
        call = self._worker.Forward(request)
        tokens = 0
        try:
            async for response in call:
                if tokens >= self._behaviour.token_limit and not response.HasField("accepted"):
                    await asyncio.Event().wait()  # stall until the client cancels
                tokens += response.http.tokens
                await context.write(response)
        except grpc.aio.AioRpcError as error:
            await context.abort(error.code(), error.details() or "", error.trailing_metadata())
        finally:
            call.cancel()


async def main(port: str, worker: str) -> None:
    async with grpc.aio.insecure_channel(worker) as channel:
        proxy = WorkerProxy(worker_pb2_grpc.WorkerStub(channel))
        method = grpc.unary_stream_rpc_method_handler(
            proxy.forward, request_deserializer=ForwardRequest.FromString, response_serializer=ForwardResponse.SerializeToString
        )
        server = grpc.aio.server()
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, {"Forward": method}),))
        server.add_insecure_port(f"127.0.0.1:{port}")
        await server.start()
        await server.wait_for_termination()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:3]))
