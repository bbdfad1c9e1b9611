"""Parse an agent's conversation in the format of kv-cache-tester's Claude Code traces."""

from itertools import groupby
from typing import Final

from roost.sim.prefix_trace import Subagents, TracedRequest
from roost.sim.trace_files.cells import model_name
from roost.sim.trace_files.json_fields import JsonFields

MAX_DEPTH: Final = 16  # of subagents within subagents


def parse_conversation(fields: JsonFields, number: int) -> list[TracedRequest | Subagents]:
    """Return the steps of a file's conversation `number`. Raises UnreadableTrace."""
    block_tokens = fields.count("block_size")
    if not block_tokens:
        raise fields.error("block_size", "must be 1 or more")
    id_scope = fields.text("hash_id_scope").lower() or "local"
    if id_scope not in ("local", "global"):
        raise fields.error("hash_id_scope", f"{id_scope!r:.80} must be local or global")
    scope = f"conversation {number}" if id_scope == "local" else f"blocks of {block_tokens}"
    return _steps(fields, block_tokens, scope, depth=0)


def _steps(fields: JsonFields, block_tokens: int, scope: str, depth: int) -> list[TracedRequest | Subagents]:
    if depth > MAX_DEPTH:
        raise fields.error("requests", f"nests subagents more than {MAX_DEPTH} deep")
    steps: list[TracedRequest | Subagents] = []
    subagents_s = 0.0
    for are_subagents, group in groupby(fields.objects("requests"), _is_subagent):
        entries = list(group)
        if are_subagents:
            conversations = [_steps(each, block_tokens, scope, depth + 1) for each in entries]
            steps.append(Subagents(tuple(conversations)))
            subagents_s = max(_time(each, "duration_ms") for each in entries) / 1000
            continue
        for entry in entries:
            # A recorded pause includes the wait for subagents, which the replay spends by running them.
            pause_s = max(0.0, _time(entry, "think_time") - subagents_s)
            steps.append(_request(entry, block_tokens, scope, pause_s))
            subagents_s = 0.0
    return steps


def _request(entry: JsonFields, block_tokens: int, scope: str, pause_s: float) -> TracedRequest:
    prompt_tokens = entry.count("in")
    return TracedRequest(
        model=entry.parsed("model", model_name),
        prompt_tokens=prompt_tokens,
        output_tokens=entry.count("out"),
        blocks=entry.blocks(prompt_tokens, block_tokens).scoped(scope),
        pause_s=pause_s,
        calls_tool=entry.text("stop").lower() == "tool_use",
    )


def _is_subagent(entry: JsonFields) -> bool:
    return entry.text("type").lower() == "subagent"


def _time(entry: JsonFields, name: str) -> float:
    return entry.seconds(name) if entry.has(name) else 0.0
