"""An endpoint picker for the Gateway API Inference Extension, served as `envoy.service.ext_proc.v3.ExternalProcessor`."""

import uuid
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from google.protobuf import struct_pb2
from grpc import aio

from roost.cluster.errors import InvalidField, NotAllowed, RoostError
from roost.cluster.names import MAX_REQUEST_ID
from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.http.errors import ApiError, api_error_of
from roost.gateway.models.limits import ModelLimits
from roost.gateway.upstreams import UpstreamPicker
from roost.relay.routes import Route
from roost.v1 import endpoint_picking_pb2 as wire
from roost.v1.endpoint_picking_pb2_grpc import ExternalProcessorServicer

DESTINATION_HEADER: Final = "x-gateway-destination-endpoint"
SUBSET: Final = ("envoy.lb.subset_hint", f"{DESTINATION_HEADER}-subset")
MAX_CHUNK_BYTES: Final = 62_000  # Envoy's limit on body bytes per message
_OVERWRITE: Final = 2  # HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD
_PASS_THROUGH: Final = {
    "response_headers": wire.ProcessingResponse(response_headers=wire.HeadersResponse()),
    "response_trailers": wire.ProcessingResponse(response_trailers=wire.TrailersResponse()),
}

Context = aio.ServicerContext[object, object]


@dataclass(slots=True)
class _BufferedRequest:
    """An HTTP request from Envoy's ext_proc filter, buffered until its body is complete."""

    head: wire.ProcessingRequest | None = None  # the headers; None before they arrive and after forwarding
    body: bytearray = field(default_factory=bytearray)


class EndpointPicker(ExternalProcessorServicer):
    """Tells Envoy which worker's model server should get each request.

    Envoy may connect to any address in the DESTINATION_HEADER, so the client's own value is replaced or removed in every request.
    """

    def __init__(self, endpoints: UpstreamPicker, *, max_body_bytes: int, limits: ModelLimits | None = None) -> None:
        self._limits = limits
        self._endpoints = endpoints
        self._max_body_bytes = max_body_bytes

    async def Process(
        self, request_iterator: AsyncIterator[wire.ProcessingRequest], context: Context
    ) -> AsyncIterator[wire.ProcessingResponse]:
        buffered = _BufferedRequest()
        try:
            async for part in request_iterator:
                for response in await self._process_message(part, buffered):
                    yield response
        except RoostError as error:  # respond to the proxy's client; a gRPC error would look like a picker outage
            yield _error_response(api_error_of(error))

    async def _process_message(self, part: wire.ProcessingRequest, buffered: _BufferedRequest) -> Sequence[wire.ProcessingResponse]:
        """Process one ext_proc message. Requests are buffered until the body names the model; responses pass through unchanged."""
        if (
            self._limits is not None and self._limits.listed() is not None
        ):  # the proxy sends the request on, so nothing could hold it to one
            raise NotAllowed("a key that is limited to some models", "use the endpoint picker")
        match part.WhichOneof("request"):
            case "request_headers":
                if part.request_headers.end_of_stream:
                    return [_destination(await self._endpoints.pick_any(allowed=_subset(part.metadata_context)))]
                buffered.head = part
            case "request_body":
                buffered.body += part.request_body.body
                if len(buffered.body) > self._max_body_bytes:
                    raise InvalidField("body", f"exceeds the limit of {self._max_body_bytes} bytes")
                if part.request_body.end_of_stream:
                    return await self._forward(buffered, is_last=True)
            case "request_trailers":
                return [*await self._forward(buffered, is_last=False), wire.ProcessingResponse(request_trailers=wire.TrailersResponse())]
            case "response_body":
                body = part.response_body
                return [wire.ProcessingResponse(response_body=_part(body.body, is_last=body.end_of_stream))]
            case "response_headers" | "response_trailers" as kind:
                return [_PASS_THROUGH[kind]]
        return []

    async def _forward(self, buffered: _BufferedRequest, *, is_last: bool) -> Sequence[wire.ProcessingResponse]:
        """Choose a model server for a fully buffered request, and return the ext_proc responses for Envoy.

        The responses set the destination, and then pass the request body on unchanged.
        """
        if buffered.head is None:
            return []
        headers = {
            header.key: header.raw_value.decode("latin-1") or header.value for header in buffered.head.request_headers.headers.headers
        }
        priority = headers.get("x-roost-priority", "")
        picked = await self._endpoints.pick(
            summarize_json(Route(""), bytes(buffered.body)).model,
            request_id=headers.get("x-request-id", "")[:MAX_REQUEST_ID] or uuid.uuid4().hex,
            priority=int(priority[:4]) if priority.isdecimal() else 0,
            allowed=_subset(buffered.head.metadata_context),
        )
        buffered.head = None
        parts = [buffered.body[begin : begin + MAX_CHUNK_BYTES] for begin in range(0, len(buffered.body), MAX_CHUNK_BYTES)]
        return [
            _destination(picked),
            *(
                wire.ProcessingResponse(request_body=_part(bytes(body), is_last=is_last and at == len(parts)))
                for at, body in enumerate(parts, 1)
            ),
        ]


def _destination(addresses: Sequence[str]) -> wire.ProcessingResponse:
    """Build the ext_proc response that routes a request to `addresses`, best first. If there are no addresses, Envoy chooses.

    The header holds only the first address, because an ORIGINAL_DST cluster rejects a list. The dynamic metadata holds all of them.
    """
    response, metadata = wire.CommonResponse(clear_route_cache=True), struct_pb2.Struct()
    if addresses:
        _set(response.header_mutation, DESTINATION_HEADER, addresses[0])
        metadata.update({"envoy.lb": {DESTINATION_HEADER: ",".join(addresses)}})
    else:
        response.header_mutation.remove_headers.append(DESTINATION_HEADER)
    return wire.ProcessingResponse(request_headers=wire.HeadersResponse(response=response), dynamic_metadata=metadata)


def _subset(metadata: wire.Metadata) -> Collection[str] | None:
    """Return the endpoints that Envoy's request metadata restricts routing to, or None if there is no restriction."""
    namespace, key = SUBSET
    if namespace not in metadata.filter_metadata or key not in metadata.filter_metadata[namespace].fields:
        return None
    value = metadata.filter_metadata[namespace].fields[key]
    return {one.string_value for one in value.list_value.values} if value.HasField("list_value") else set(value.string_value.split(","))


def _part(body: bytes, *, is_last: bool) -> wire.BodyResponse:
    streamed = wire.StreamedBodyResponse(body=body, end_of_stream=is_last)
    return wire.BodyResponse(response=wire.CommonResponse(body_mutation=wire.BodyMutation(streamed_response=streamed)))


def _error_response(error: ApiError) -> wire.ProcessingResponse:
    headers = wire.HeaderMutation()
    for name, value in ((b"content-type", b"application/json"), *error.headers()):
        _set(headers, name.decode(), value.decode())
    status = wire.HttpStatus(code=error.status)
    return wire.ProcessingResponse(
        immediate_response=wire.ImmediateResponse(status=status, headers=headers, body=error.body(), details=error.code)
    )


def _set(headers: wire.HeaderMutation, name: str, value: str) -> None:
    headers.set_headers.add(header=wire.HeaderValue(key=name, raw_value=value.encode()), append_action=_OVERWRITE)
