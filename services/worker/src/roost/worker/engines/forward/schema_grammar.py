"""Turn a plain prompt's JSON schema into a GBNF grammar, as llama.cpp's own server does.

The built-in llama.cpp would use llguidance for it, and goes on without the schema if that fails: for a keyword that it lacks, or with a
SentencePiece tokenizer. cyllama ships llama.cpp's converter as a Python module.
"""

from __future__ import annotations

import asyncio
import importlib.util
from collections.abc import Callable, Mapping
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

from roost.cluster.errors import InvalidField, message_of
from roost.relay.routes import COMPLETIONS, INFILL, LLAMA_COMPLETION
from roost.worker.engines.upstream.request_body import UpstreamBody


async def grammar_fields(request: UpstreamBody, replaced: Mapping[str, object]) -> Mapping[str, object]:
    """Return the `grammar` for a request with a schema, of its own or among the `replaced` fields, or {}. Raises InvalidField."""
    if request.route not in (COMPLETIONS, LLAMA_COMPLETION, INFILL) or request.field("grammar", str):
        return {}
    schema = replaced.get("json_schema", request.field("json_schema", dict))
    if schema is None or (convert := await asyncio.to_thread(_converter)) is None:
        return {}
    try:
        return {"grammar": await asyncio.to_thread(convert, schema or {"type": "object"})}
    except Exception as error:  # it checks a schema with assertions, or not at all
        field = "response_format" if "json_schema" in replaced else "json_schema"
        raise InvalidField(field, f"is not a JSON schema that llama.cpp supports: {message_of(error)[:200]}") from None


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
