"""Ask a model server about its tokenizer or its chat template, while a request is being prepared."""

from collections.abc import Mapping
from contextlib import suppress

from roost.cluster.errors import InvalidField
from roost.relay.json_fields import Fields, join_object, raw, split_object
from roost.relay.routes import HttpRequest, Route
from roost.worker.engines.upstream.client import UpstreamClient
from roost.worker.engines.upstream.sse import StreamParser


async def query(client: UpstreamClient, route: Route, fields: Mapping[str, object] | None, request_id: str) -> Fields:
    """Return the fields of the server's answer, or none if it rejects the request. None sends no body. Raises EngineFailed."""
    body = b""
    if fields is not None:
        body = join_object({name: raw(value) for name, value in {"model": client.server.model, **fields}.items()})
    call = client.call(route, HttpRequest(route.path, body, method=route.method), request_id, StreamParser(route.stream))
    with call:
        while not call.is_ended:
            await call.read()
    status, _, response = call.result() or (0, (), b"")
    with suppress(InvalidField):
        return split_object(response) if status == 200 else {}
    return {}
