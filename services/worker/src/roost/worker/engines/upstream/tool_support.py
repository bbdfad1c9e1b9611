"""Reject the tools of a request that its model would not see or could not call. Servers would drop them in silence."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec, engine_kind
from roost.cluster.values import table
from roost.relay.json_fields import value_of
from roost.relay.output_fields import Given
from roost.relay.routes import TOKENIZE
from roost.worker.engines.upstream.client import UpstreamClient
from roost.worker.engines.upstream.queries import PROPS, query
from roost.worker.engines.upstream.server import ServerKind

_CHAT: Final[Mapping[str, object]] = {"messages": [{"role": "user", "content": "Hi"}]}
_TOOL: Final = {"name": "read", "description": "Read a file.", "parameters": {"type": "object", "properties": {}}}
_OTHER_MODEL: Final = "use a model that was trained for tools, or give this one a chat template that has them"
_DROP: Final = 'to have it answer without them, leave them out or give the model request.removed = ["tools", "tool_choice"]'


class _TemplateAbilities(NamedTuple):
    """What a chat template does. What is not known counts as supported."""

    shows_tools: bool = True
    forces_calls: bool = True


def _tool_mode(choice: object) -> str:
    """Return what a `tool_choice` of any API means: "none", "auto" or "required"."""
    mode = table(table(choice).get("allowed_tools", choice)).get("mode") or table(choice).get("type", choice)
    if mode in ("required", "any", "function", "tool"):
        return "required"
    return "none" if mode == "none" else "auto"


class ToolSupport:
    """Checks the requests to one model that offer tools. The first of them asks the server about its chat template."""

    def __init__(self, spec: ModelSpec, client: UpstreamClient, kind: ServerKind) -> None:
        self._spec = spec
        self._client = client
        self._kind = kind
        self._abilities = _TemplateAbilities(shows_tools=False) if spec.template_lacks_tools else None

    async def check(self, given: Given, request_id: str) -> None:
        """Raise InvalidField unless the model can do what a request with tools asks for. Raises EngineFailed."""
        name, mode = self._spec.name, _tool_mode(given("tool_choice"))
        if mode == "none":
            return
        if self._abilities is None:
            self._abilities = await self._ask(request_id)
        if mode == "required" and not all(self._abilities):
            problem = f"requires a tool call, which the chat template of {name} cannot enforce"
            raise InvalidField("tool_choice", f"{problem}; {_OTHER_MODEL}")
        if not self._abilities.shows_tools:
            raise InvalidField("tools", f"cannot be shown to {name}, whose chat template has none; {_OTHER_MODEL}; {_DROP}")
        if mode == "auto" and self._kind is ServerKind.SGLANG and engine_kind(self._spec.engine).lacks_tools(self._spec):
            raise InvalidField("tools", f"need a parser, or SGLang returns calls as text; add --tool-call-parser to the args of {name}")

    async def _ask(self, request_id: str) -> _TemplateAbilities:
        if self._kind is ServerKind.LLAMA_CPP:  # it builds the grammar of a call from how the template writes an earlier one
            known = value_of(await query(self._client, PROPS, None, request_id), "chat_template_caps", dict) or {}
            return _TemplateAbilities(known.get("supports_tools") is not False, known.get("supports_tool_calls") is not False)
        if self._kind is ServerKind.OTHER:
            return _TemplateAbilities()
        with_tool = {**_CHAT, "tools": [{"type": "function", "function": _TOOL}]}
        counts = [value_of(await query(self._client, TOKENIZE, chat, request_id), "count", int) for chat in (_CHAT, with_tool)]
        return _TemplateAbilities(shows_tools=not counts[0] or counts[0] != counts[1])
