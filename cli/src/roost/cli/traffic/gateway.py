"""Send the requests of `roost traffic --gateway` through a gateway's gRPC API, instead of straight to the schedulers and workers."""

from collections.abc import AsyncGenerator

import grpc

from roost.client.codec import completed_from_wire, token_from_wire
from roost.client.results import Completed, Token
from roost.cluster.errors import InvalidField
from roost.service.errors import from_rpc_error
from roost.v1 import inference_pb2, inference_pb2_grpc

LIST_TIMEOUT_S = 10.0


class GatewayCaller:
    """A client of `roost.v1.Inference` on a channel that the caller owns."""

    def __init__(self, channel: grpc.aio.Channel, address: str) -> None:
        self._stub = inference_pb2_grpc.InferenceStub(channel)
        self._address = address

    async def models(self) -> tuple[str, ...]:
        """Return the gateway's first 1,000 model names.

        Raises InvalidField if no gateway responds, or RoostError if the call is rejected.
        """
        try:
            page = await self._stub.ListModels(inference_pb2.InferenceListModelsRequest(), timeout=LIST_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            is_from_roost = bool(error.trailing_metadata())
            if not is_from_roost and error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED):
                why = f"no gateway answers at {self._address} ({error.details()}); give its gRPC port, by default 9080"
                raise InvalidField("gateway", why) from error
            raise from_rpc_error(error) from error
        return tuple(each.model.name for each in page.models)

    async def generate(self, model: str, prompt: str, *, max_tokens: int, timeout_s: float) -> AsyncGenerator[Token | Completed]:
        """Yield a completion's tokens and then its totals. Raises RoostError."""
        request = inference_pb2.InferenceGenerateRequest(
            model=model, prompt=prompt, options=inference_pb2.TextOptions(max_tokens=max_tokens)
        )
        call = self._stub.Generate(request, timeout=timeout_s)
        try:
            async for response in call:
                if response.event.HasField("token"):
                    yield token_from_wire(response.event.token)
                elif response.event.HasField("completion"):
                    yield completed_from_wire(response.event.completion)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error) from error
        finally:
            call.cancel()
