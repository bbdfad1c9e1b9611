"""Ask a model server about its tokenizer, its chat template or its defaults, while a request is being prepared."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from msgspec import Raw

from roost.cluster.errors import InvalidField
from roost.cluster.values import table
from roost.relay.json_fields import Fields, join_object, raw, split_object, value_of
from roost.relay.routes import CHAT, COMPLETIONS, TOKENIZE, HttpRequest, Route, Task
from roost.relay.stream_rules import RANDOM_SEEDS
from roost.worker.engines.upstream.client import UpstreamClient
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.sse import StreamParser

PROPS: Final = Route("/props", Task.TOKENIZE, method="GET")  # llama.cpp's
_PROMPT_FIELDS: Final = (
    "prompt",
    "messages",
    "tools",
    "documents",
    "chat_template",
    "chat_template_kwargs",
    "add_generation_prompt",
    "continue_final_message",
)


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


class DefaultSeed:
    """The seed that a llama.cpp server gives the requests that have none. The first that needs it asks the server."""

    def __init__(self, client: UpstreamClient) -> None:
        self._client = client
        self._defaults: Mapping[str, object] | None = None

    async def read(self) -> int | None:
        """Return the server's `--seed`, or None if it draws one for each request. Raises EngineFailed."""
        if self._defaults is None:
            props = await query(self._client, PROPS, None, "seed")
            self._defaults = table(table(value_of(props, "default_generation_settings", dict)).get("params"))
        seed = self._defaults.get("seed")
        return seed if isinstance(seed, int) and seed not in RANDOM_SEEDS else None


async def count_prompt(client: UpstreamClient, request: UpstreamBody) -> int:
    """Return the tokens that vLLM or SGLang counts in a chat's or completion's prompt, or 0 if it does not. Raises EngineFailed."""
    if request.route not in (CHAT, COMPLETIONS):
        return 0
    fields = {name: request.field(name, Raw) for name in _PROMPT_FIELDS if name in request.names}
    return max(0, value_of(await query(client, TOKENIZE, fields, "count"), "count", int) or 0)
