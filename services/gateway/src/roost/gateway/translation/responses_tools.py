"""Offer the tools of a Responses API request to a chat model, which knows only a flat list of functions. No IO.

| Tool | Becomes |
|---|---|
| `function` | the same function |
| `custom` | a function with one string argument |
| `namespace` | its tools, each named `NAMESPACE__NAME` |
| `tool_search` that the client runs | the function `tool_search` |
| one that OpenAI defines or runs, such as `web_search` | nothing: it is an error if there is no other tool, or `tool_choice` requires it |
"""

from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.gateway.translation.to_chat import Json, optional, required, without_none

CUSTOM_ARGUMENT: Final = "input"
FUNCTION: Final = "function"
CUSTOM: Final = "custom"
TOOL_SEARCH: Final = "tool_search"
_NOT_RUN: Final = "this model's server runs no tools itself"


@dataclass(frozen=True, slots=True)
class ClientTool:
    """A tool as the client knows it. `namespace` is empty for a top-level tool."""

    type: str
    name: str
    namespace: str = ""


class ToolTable:
    """The functions that the model is offered, and the client's tool behind each. Its methods raise InvalidField."""

    def __init__(self) -> None:
        self._functions: dict[str, Json] = {}
        self._tools: dict[str, ClientTool] = {}
        self._names: dict[tuple[str, str], str] = {}

    def add(self, tools: list[object]) -> list[str]:
        """Offer `tools` to the model, and return the names of their functions."""
        names = []
        for tool in map(_checked, tools):
            if tool["type"] != "namespace":
                names.append(self._add(tool, "", ""))
                continue
            namespace, about = required(tool, "name", "tools[]."), optional(tool, "description", str, "tools[].")
            for at, member in enumerate(optional(tool, "tools", list, "tools[].")):
                names.append(self._add(_checked(member), namespace, "" if at else about))  # once is enough for the model
        return [name for name in names if name]

    def function_name(self, reference: Json, where: str) -> str:
        """Return the model's name for the tool that a call or a tool choice names."""
        namespace, name = optional(reference, "namespace", str, where), required(reference, "name", where)
        return self._names.get((namespace, name)) or _flat_name(namespace, name)

    def tool_of(self, function_name: str) -> ClientTool:
        """Return the client's tool for a function that the model called. A function that was not offered keeps its name."""
        return self._tools.get(function_name) or ClientTool(FUNCTION, function_name)

    def chat_fields(self, choice: object) -> Json:
        """Return the chat's `tools` and `tool_choice` for the request's tool choice."""
        names = list(self._functions)
        if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
            allowed = {name for tool in optional(choice, "tools", list, "tool_choice.") for name in self._named_by(tool)}
            names, choice = [name for name in names if name in allowed], choice.get("mode")
        elif isinstance(choice, dict):
            if choice.get("type") not in (FUNCTION, CUSTOM):
                raise InvalidField("tool_choice", f"must name a function or a custom tool: {_NOT_RUN} (got {choice.get('type')!r:.80})")
            choice = {"type": FUNCTION, FUNCTION: {"name": self.function_name(choice, "tool_choice.")}}
        if not names and choice == "required":
            raise InvalidField("tool_choice", f"requires a tool call, so tools must list a function or a custom tool: {_NOT_RUN}")
        if not names and choice in ("auto", "none"):  # some servers reject any tool_choice without tools
            choice = None
        return {"tools": [{"type": FUNCTION, FUNCTION: self._functions[name]} for name in names] or None, "tool_choice": choice}

    def _named_by(self, reference: object) -> list[str]:
        if not isinstance(reference, dict):
            return []
        if reference.get("type") == "namespace":
            return [name for name, tool in self._tools.items() if tool.namespace == reference.get("name")]
        return [self.function_name({"name": reference.get("type"), **reference}, "tool_choice.tools[].")]

    def _add(self, tool: Json, namespace: str, about_namespace: str) -> str:
        """Offer one tool, and return its function's name, or "" if the tool is skipped."""
        kind = tool["type"]
        if kind == TOOL_SEARCH and tool.get("execution") == "client":
            tool = {**tool, "name": TOOL_SEARCH}
        elif kind not in (FUNCTION, CUSTOM):
            if kind != TOOL_SEARCH and tool.keys() & {"parameters", FUNCTION}:  # meant as a function
                raise InvalidField("tools", f"has a function of type {kind!r:.80}; set its type to function")
            return ""
        key = namespace, required(tool, "name", "tools[].")
        name = self._names.get(key)
        if name is None:
            name = _flat_name(*key)
            name = self._names[key] = f"{name}_{len(self._tools)}" if name in self._tools else name
        description = "\n\n".join(filter(None, (about_namespace, optional(tool, "description", str, "tools[]."))))
        parameters = _custom_parameters(tool) if kind == CUSTOM else tool.get("parameters")
        function = {"name": name, "description": description or None, "parameters": parameters, "strict": tool.get("strict")}
        self._functions[name], self._tools[name] = without_none(function), ClientTool(kind, key[1], namespace)
        return name


def _checked(tool: object) -> Json:
    if not isinstance(tool, dict) or not isinstance(tool.get("type"), str):
        raise InvalidField("tools", "must be a list of objects that each have a type, such as function")
    return tool


def _flat_name(namespace: str, name: str) -> str:
    return f"{namespace.removesuffix('__')}__{name}" if namespace else name


def _custom_parameters(tool: Json) -> Json:
    grammar, description = optional(tool, "format", dict, "tools[]."), "The tool's input as plain text."
    if grammar.get("type") == "grammar":
        description += f" It must match this {grammar.get('syntax')} grammar:\n{grammar.get('definition')}"
    argument = {"type": "string", "description": description}
    return {"type": "object", "properties": {CUSTOM_ARGUMENT: argument}, "required": [CUSTOM_ARGUMENT]}
