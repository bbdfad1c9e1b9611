"""Give the built-in llama.cpp a plain prompt's JSON schema as a grammar. See `grammar/schema.py`."""

import asyncio
from collections.abc import Mapping

from roost.cluster.errors import InvalidField
from roost.relay.routes import COMPLETIONS, INFILL, LLAMA_COMPLETION
from roost.worker.engines.grammar.schema import grammar_of
from roost.worker.engines.upstream.request_body import UpstreamBody


async def grammar_fields(request: UpstreamBody, replaced: Mapping[str, object]) -> Mapping[str, object]:
    """Return the `grammar` for a request with a schema, of its own or among the `replaced` fields, or {}. Raises InvalidField."""
    if request.route not in (COMPLETIONS, LLAMA_COMPLETION, INFILL):
        return {}
    schema = replaced.get("json_schema", request.field("json_schema", dict))
    grammar = replaced.get("grammar") or request.field("grammar", str)
    if grammar or not isinstance(schema, dict):
        return {}
    try:
        return {"grammar": await asyncio.to_thread(grammar_of, schema or {"type": "object"})}
    except ValueError as error:
        field = "response_format" if "json_schema" in replaced else "json_schema"
        raise InvalidField(field, f"is not a JSON schema that llama.cpp supports: {str(error)[:200]}") from None
