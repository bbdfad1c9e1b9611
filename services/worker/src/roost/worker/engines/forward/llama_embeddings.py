"""Relay llama.cpp's embeddings for a request with `dimensions`, which llama.cpp ignores. No IO."""

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.relay.json_fields import join_object, raw, split_object, value_of
from roost.relay.vectors import shortened
from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.sse import StreamBroken


class LlamaEmbeddingRelay(ResponseRelay):
    """Shortens each vector to the request's `dimensions`. Raises InvalidField for a value that the model cannot give."""

    def __init__(self, request: UpstreamBody) -> None:
        super().__init__(request.client_model, request.route.stream)
        self._dimensions = request.field("dimensions", int) or 0
        if self._dimensions < 1:
            raise InvalidField("dimensions", "must be a whole number of 1 or more; leave it out for the whole vector")
        if request.field("input", object) is None:  # llama.cpp would read `content`, and answer in its own format
            raise InvalidField("input", "is required with dimensions")
        if request.wants_base64:  # the forwarder packs the shortened vectors
            self.request_fields = {"encoding_format": "float"}

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        fields = split_object(super().whole_body(body, model_field))
        entries = value_of(fields, "data", list[dict[str, Raw]]) or []
        for entry in entries:  # one at a time, since parsed floats take far more memory than their JSON
            try:
                vector = msgspec.json.decode(entry["embedding"], type=list[float])
            except (KeyError, msgspec.DecodeError) as error:
                raise StreamBroken(f"an embedding is not a list of numbers: {error}") from None
            entry["embedding"] = raw(shortened(vector, self._dimensions))
        return join_object({**fields, "data": raw(entries)})
