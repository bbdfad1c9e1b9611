"""Send the requests of `roost traffic --gateway` through a gateway's gRPC API, instead of straight to the schedulers and workers."""

from collections.abc import AsyncGenerator

import grpc

from roost.api.v1 import inference_pb2 as api
from roost.api.v1.inference_pb2_grpc import InferenceStub
from roost.cluster.errors import InvalidField
from roost.cluster.worker_state import CacheResult
from roost.flow.stream_events import Completed, FinishReason, Timings, Usage
from roost.infra.errors import from_rpc_error
lazy from roost.gateway.text_client import Token

LIST_TIMEOUT_S = 10.0


class GatewayCaller:
    """A client of `roost.api.v1.Inference` on a channel that the caller owns."""

    def __init__(self, channel: grpc.aio.Channel, address: str) -> None:
        self._stub = InferenceStub(channel)
        self._address = address

    async def models(self) -> tuple[str, ...]:
        """Return the first page of the gateway's model names.

        Raises InvalidField if no gateway responds, or RoostError if the call is rejected.
        """
        try:
            page = await self._stub.ListModels(api.ListModelsRequest(), timeout=LIST_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            is_from_roost = bool(error.trailing_metadata())
            if not is_from_roost and error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNIMPLEMENTED):
                why = f"no gateway answers at {self._address} ({error.details()}); give its gRPC port, by default 9080"
                raise InvalidField("gateway", why) from error
            raise from_rpc_error(error) from error
        return tuple(each.name for each in page.models)

    async def generate(self, model: str, prompt: str, *, max_tokens: int, timeout_s: float) -> AsyncGenerator[Token | Completed]:
        """Yield a completion's tokens and then its totals. Raises RoostError."""
        request = api.CompleteRequest(model=model, prompt=prompt, sampling=api.Sampling(max_tokens=max_tokens or None, temperature=0))
        call = self._stub.StreamComplete(request, timeout=timeout_s)
        index, cache = 0, None
        try:
            async for event in call:
                if event.HasField("scheduled"):
                    cache = CacheResult.HIT if event.scheduled.action == api.ACTION_SERVE else CacheResult.COLD_START
                elif event.delta.content:
                    yield Token(index, event.delta.content)
                    index += 1
                elif event.HasField("finished"):
                    usage, is_cut = event.finished.usage, event.finished.finish_reason == api.FINISH_REASON_LENGTH
                    reason = FinishReason.LENGTH if is_cut else FinishReason.STOP
                    yield Completed(reason, Usage(usage.prompt_tokens, usage.completion_tokens), Timings(), cache)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error) from error
        finally:
            call.cancel()
