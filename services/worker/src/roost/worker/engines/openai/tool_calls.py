"""Normalize streamed tool call deltas to OpenAI's format. No IO."""

import json

from roost.relay.tool_calls import ToolCallJoiner


class ToolCalls:
    """Applies a `ToolCallJoiner` to deltas in JSON text, and gives a call without arguments the "{}" that clients expect."""

    def __init__(self, request_id: str = "") -> None:
        self._joiner = ToolCallJoiner(request_id)

    def __bool__(self) -> bool:
        """Whether any tool was called."""
        return bool(self._joiner.calls)

    def normalize(self, delta: str) -> str:
        """Convert the tool calls in a streamed chat delta (a JSON object or "") to OpenAI's format, and return the delta."""
        if '"tool_calls"' not in delta:
            return delta
        fields = json.loads(delta)
        if not isinstance(fields.get("tool_calls"), dict | list):
            return delta
        return json.dumps({**fields, "tool_calls": self._joiner.add(fields["tool_calls"])})

    def missing(self) -> str:
        """Return a final delta that sets the arguments to "{}" for tool calls that got none. Return "" if no call needs that."""
        bare = [call for call in self._joiner.calls if not call.has_arguments]
        for call in bare:
            call.fragments.append("{}")
        fragments = [{"index": call.index, "function": {"arguments": "{}"}} for call in bare]
        return json.dumps({"tool_calls": fragments}) if fragments else ""
