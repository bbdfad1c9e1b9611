"""Handle the tools that OpenAI and Anthropic run themselves, such as web search, for a server that runs none. No IO.

Coding agents offer them beside their own functions, so that mixture is served without them. A request that has no other tool depends on
them, and is rejected.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.cluster.values import table

ANTHROPIC_HOSTED: Final = r"(?:advisor|code_execution|tool_search_tool|web_fetch|web_search)_\w+|mcp_toolset"
_MAX_NAMED: Final = 4


def is_hosted_by_anthropic(tool: Mapping[str, Any]) -> bool:
    """Return whether a tool of a Messages request is one that Anthropic's servers run."""
    return re.fullmatch(ANTHROPIC_HOSTED, str(tool.get("type"))) is not None


def is_hosted_by_openai(tool: Mapping[str, Any]) -> bool:
    """Return whether a tool of a Responses request is one that OpenAI defines or runs."""
    if tool.get("type") == "tool_search":
        return tool.get("execution") != "client"
    return tool.get("type") not in ("function", "custom", "namespace")


def skipped_tools_warning(tools: Sequence[object], choice: object, is_hosted: Callable[[Mapping[str, Any]], bool]) -> str:
    """Return the warning for a request that is served without its hosted tools, or "". Raises InvalidField if it has no other tool."""
    hosted = [str(table(tool).get("type")) for tool in tools if is_hosted(table(tool))]
    if not hosted or table(choice).get("type", choice) == "none":
        return ""
    names = ", ".join(re.sub(r"[^\w.-]", "?", name[:40], flags=re.ASCII) for name in hosted[:_MAX_NAMED])
    if len(hosted) == len(tools):
        fix = "offer a function that your program runs, or leave tools out"
        raise InvalidField("tools", f"has only hosted tools ({names}), which this model's server does not run; {fix}")
    return f"hosted tools were skipped, because the model's server runs none: {names}"
