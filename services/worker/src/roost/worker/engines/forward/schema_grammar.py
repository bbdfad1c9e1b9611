"""Turn a plain prompt's JSON schema into a GBNF grammar, as llama.cpp's own server does.

The built-in llama.cpp would use llguidance for it, and goes on without the schema if that fails: for a keyword that it lacks, or with a
SentencePiece tokenizer. cyllama ships llama.cpp's converter as a Python module.
"""

from __future__ import annotations

import asyncio
import importlib.util
import re
from collections.abc import Callable, Mapping
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Final

from roost.cluster.errors import InvalidField, message_of
from roost.relay.routes import COMPLETIONS, INFILL, LLAMA_COMPLETION
from roost.worker.engines.upstream.request_body import UpstreamBody

_ANNOTATIONS: Final = ("title", "description", "default", "examples", "$comment", "$schema", "deprecated", "readOnly", "writeOnly")
_ANY_VALUE: Final = {"type": ["object", "array", "string", "number", "boolean", "null"]}
_CLASSES: Final = {"d": "0-9", "w": "0-9A-Za-z_", "s": " "}  # JSON allows no other whitespace in a string without an escape
_PATTERN_PART: Final = re.compile(r"\[(?:\\.|[^\]\\])*\]|\\.|\(\?:")


async def grammar_fields(request: UpstreamBody, replaced: Mapping[str, object]) -> Mapping[str, object]:
    """Return the `grammar` for a request with a schema, of its own or among the `replaced` fields, or {}. Raises InvalidField."""
    if request.route not in (COMPLETIONS, LLAMA_COMPLETION, INFILL):
        return {}
    schema = replaced.get("json_schema", request.field("json_schema", dict))
    grammar = replaced.get("grammar") or request.field("grammar", str)
    if grammar or schema is None:
        return {}
    field = "response_format" if "json_schema" in replaced else "json_schema"
    if (convert := await asyncio.to_thread(_converter)) is None:
        raise InvalidField(field, "needs the package cyllama for a plain prompt, and that is not installed; send a chat, or a `grammar`")
    try:
        return {"grammar": await asyncio.to_thread(lambda: convert(_restated(schema or {"type": "object"})))}
    except Exception as error:  # noqa: BLE001 - it checks a schema with assertions, or not at all
        raise InvalidField(field, f"is not a JSON schema that llama.cpp supports: {message_of(error)[:200]}") from None


def _restated(schema: object) -> object:
    """Return a schema in the forms that the converter knows."""
    if isinstance(schema, list):
        return [_restated(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    restated = {key: value for key, value in schema.items() if key not in _ANNOTATIONS}
    for key, value in restated.items():
        if key in ("properties", "$defs", "definitions"):
            restated[key] = {name: _restated(each) for name, each in value.items()}
        elif key in ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf"):
            restated[key] = _restated(value)
        elif key == "pattern":
            restated[key] = _plain_pattern(value)
    return restated or _ANY_VALUE


def _plain_pattern(pattern: str) -> str:
    r"""Anchor a regular expression, and spell out its classes such as \d. Whatever matches it whole also contains a match."""

    def spelled_out(found: re.Match[str]) -> str:
        part = found[0]
        if part.startswith("["):
            return re.sub(r"\\(.)", lambda inner: _CLASSES.get(inner[1], inner[0]), part)
        if part[1].lower() in _CLASSES:
            return f"[{_CLASSES[part[1]]}]" if part[1].islower() else f'[^"{_CLASSES[part[1].lower()]}]'
        return "(" if part == "(?:" else part

    return f"^({_PATTERN_PART.sub(spelled_out, pattern.removeprefix('^').removesuffix('$'))})$"


@cache
def _converter() -> Callable[[object], str] | None:
    """Load the converter without its package, which would load a second llama.cpp. Return None if cyllama is not installed."""
    package = importlib.util.find_spec("cyllama")
    if package is None or package.origin is None:
        return None
    loader = SourceFileLoader("json_schema_to_grammar", str(Path(package.origin).with_name("utils") / "json_schema_to_grammar.py"))
    loader.exec_module(module := ModuleType(loader.name))
    convert: Callable[[object], str] = module.json_schema_to_grammar
    return convert
