"""Find out, in any API and without parsing it, what a request shows of an agent's task and whether its response calls a tool. No IO."""

import re
from typing import Final

from roost.worker.core.agent_tasks import TaskStep
from roost.worker.engines.upstream.request_body import UpstreamBody

# A quote inside a JSON string is escaped, so no generated text can match. The finish reason is of no use: some servers give "stop".
_TOOL_CALL: Final = re.compile(
    rb'"tool_calls"\s*:\s*\[\s*\{'  # chat completions
    rb'|"function_call"\s*:\s*\{'  # their older form
    rb'|"type"\s*:\s*"(?:tool_use|(?:function|custom_tool|local_shell|shell|apply_patch|computer)_call)"'  # Messages and Responses
)
_TOOL_RESULT: Final = re.compile(rb'_(?:call|use)_id"|"call_id"|"role"\s*:\s*"(?:tool|function)"')
_OVERLAP_BYTES: Final = 128  # a body that is not a stream may be cut anywhere


def step_of(request: UpstreamBody) -> TaskStep:
    """Return a request's prompt, in a form that the conversation's next prompt extends, and what it shows of tools."""
    prompt, offers_tools = request.prompt_json(), request.offers_tools
    return TaskStep(prompt, offers_tools, offers_tools and _TOOL_RESULT.search(prompt) is not None)


class ToolCallFinder:
    """Searches the JSON of one response, piece by piece."""

    def __init__(self) -> None:
        self.is_found = False
        self._tail = b""

    def feed(self, piece: bytes) -> None:
        """Search the next piece."""
        if not self.is_found:
            text = self._tail + piece
            self.is_found = _TOOL_CALL.search(text) is not None
            self._tail = text[-_OVERLAP_BYTES:]
