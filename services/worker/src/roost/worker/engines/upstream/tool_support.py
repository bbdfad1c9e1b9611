"""Handle a chat that offers tools to a model whose chat template has none. llama.cpp would drop them in silence. No IO."""

from __future__ import annotations

from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.cluster.values import table
from roost.relay.llama_fields import Given

TOOLS_IGNORED: Final = "the tools were ignored, because the model's chat template has none"


def ignores_tools(spec: ModelSpec, given: Given) -> bool:
    """Return whether the model will not see the tools that a chat offers. Raises InvalidField if the chat requires a call."""
    if not spec.template_lacks_tools or not given("tools"):
        return False
    choice = given("tool_choice")
    mode = table(table(choice).get("allowed_tools")).get("mode") or table(choice).get("type", choice)
    if mode in ("required", "any", "function"):
        fix = "use a model that was trained for tools, or set options.chat_template"
        raise InvalidField("tool_choice", f"requires a tool call, but the chat template of {spec.name} has no tools; {fix}")
    return mode != "none"
