"""Relay a model server's response under the model name that the client used. No IO."""

import struct
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.relay.json_fields import join_object, raw, split_object, value_of
from roost.relay.routes import StreamFormat
from roost.relay.splice import HeldRerun
from roost.worker.engines.upstream.sse import Event, StreamParser


class ResponseRelay(StreamParser):
    """Parses one response, and replaces the server's name for the model with `model`.

    Set `hides_usage` if the worker has asked for a stream's token counts and the client has not. `request_fields` must be sent to the
    server, so that its response has what this relay needs. `rerun` is set if the response repeats one that another worker began.
    """

    def __init__(self, model: str, stream_format: StreamFormat) -> None:
        super().__init__(stream_format)
        self._model = raw(model)
        self.hides_usage = False
        self.is_estimate = False  # the token counts are this relay's, not the server's
        self.request_fields: Mapping[str, object] = {}
        self.rerun: HeldRerun | None = None

    @property
    def is_held(self) -> bool:
        """Whether the response is a rerun that has not yet repeated what the client has."""
        return self.rerun is not None and self.rerun.is_holding

    def joined_body(self) -> bytes | None:
        """Return the whole response, if this relay has asked for a stream and the client has not."""
        return None

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        """Rewrite a response that was not streamed. Return a non-JSON body unchanged. Raises StreamBroken if it is a failure."""
        fields = self.check_whole(body)
        if fields is None or model_field not in fields or fields[model_field] == self._model:
            return body
        fields[model_field] = self._model
        return join_object(fields)

    def _output(self, event: Event, data: bytes) -> bytes:  # noqa: C901 - runs for every token
        if self.hides_usage:
            if event.usage and not event.choices:
                return b""
            if event.usage is None and event.object != "text_completion" and b'"usage"' in data:  # a completion has the field either way
                with suppress(InvalidField):
                    data = join_object({name: value for name, value in split_object(data).items() if name != "usage"})
        if event.model == self._model and not (event.message or event.response):
            return data
        if event.model and data.count(event.model) == 1:
            return data.replace(event.model, self._model)
        if not (event.model or event.message or event.response):
            return data
        try:
            fields = split_object(data)
        except InvalidField:
            return data
        if event.model:
            fields["model"] = self._model
        for name in ("message", "response") if self._format is not StreamFormat.OPENAI else ():
            inner = value_of(fields, name, dict[str, Raw]) or {}
            self._count(value_of(inner, "usage", dict))
            if "model" in inner:
                fields[name] = raw({**inner, "model": self._model})
        return join_object(fields)


def packed_embeddings(body: bytes) -> bytes:
    """Re-encode a response's embeddings as base64, for a server that ignored `encoding_format`. Some SDKs misread float lists there."""
    try:
        fields = split_object(body)
        entries = value_of(fields, "data", list[dict[str, Raw]]) or []
        if not entries or bytes(memoryview(entries[0]["embedding"])[:1]) != b"[":
            return body
        for entry in entries:
            numbers = msgspec.json.decode(entry["embedding"], type=list[float])
            entry["embedding"] = raw(struct.pack(f"<{len(numbers)}f", *numbers))  # msgspec writes bytes as base64
    except InvalidField, KeyError, OverflowError, msgspec.DecodeError:
        return body
    return join_object({**fields, "data": raw(entries)})
