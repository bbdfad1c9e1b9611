"""Correct the way in which a vLLM or SGLang server is started, by its own figures and errors. No IO.

1. A server that rejects an argument which Roost has added starts again without it.
2. One that fails in a part of its GPUs starts again on all of them, as if it were not sized. Beside a pin, it gets a larger part.
3. A hybrid model whose batch is too large for that gets the batch that vLLM names.
4. The KV cache that a server states shows how much memory its estimate lacks. Its later starts get that too.
"""

import re
from dataclasses import replace
from typing import Final, NamedTuple

from roost.cluster.model_spec import ModelSpec
from roost.worker.engines.command.families.parsers import TOOL_FLAG
from roost.worker.engines.server_flags import has_flag
from roost.worker.recipes.facts import ServerFindings
from roost.worker.recipes.servers.sizing import ServerSizing

MAX_SIZE_FAILURES: Final = 2  # the server then keeps whole GPUs
TOLERANCE: Final = 0.1  # by which a KV cache may be smaller than expected
FAILED_FACTOR: Final = 1.2  # the least size becomes at least this multiple of one that has failed
WHOLE_CONTEXT: Final = 1.05  # a cache of this multiple of the server's context has not limited it
_USAGE_ERROR: Final = re.compile(r"error: (?:unrecognized arguments|argument).*")
_PARSER_ERROR: Final = re.compile(
    r"invalid tool call parser|requires tool_parser|cannot be used with the tokenizer|tool parser could not", re.IGNORECASE
)
_PRIORITY_ERROR: Final = re.compile(r"Error: .*(priority scheduling|scheduling.policy)", re.IGNORECASE)
_TOO_FEW_BLOCKS: Final = re.compile(r"exceeds available Mamba cache blocks \(([1-9]\d{0,5})\)")


class StatedStart(NamedTuple):
    """A server that has started with `size_bytes` (0: whole) of its `sizing`, and the tokens that it states (0: none)."""

    sizing: ServerSizing
    size_bytes: int
    cache_tokens: int
    context_tokens: int
    counts_whole_requests: bool = False  # vLLM's figure does


def after_failure(findings: ServerFindings, started: ModelSpec, output: str) -> tuple[ServerFindings, str]:
    """Return the findings after a server has ended with this `output`, and what its next start changes. That is "" if nothing can help."""
    usage_error = " ".join(_USAGE_ERROR.findall(output))
    if started.tool_parser and (TOOL_FLAG in usage_error or _PARSER_ERROR.search(output)):
        return replace(findings, lacks_tool_parser=True), f"without the tool parser {started.tool_parser}, which it has rejected"
    if not started.lacks_priorities and (re.search("priority|scheduling-policy", usage_error) or _PRIORITY_ERROR.search(output)):
        return replace(findings, lacks_priorities=True), "without priorities, which it has rejected"
    if usage_error:
        return findings, ""
    if started.auto_size is not None and started.auto_size.size_bytes:
        failed = replace(findings, needs_whole=True, failures=findings.failures + 1, failed_bytes=started.auto_size.size_bytes)
        return failed, "with all the memory that it can get"
    found = _TOO_FEW_BLOCKS.search(output)
    if found and int(found[1]) < started.max_parallel and not has_flag(started.args, "--max-num-seqs", "--config"):
        return replace(findings, max_batch=int(found[1])), f"with a batch of {found[1]}, since its memory holds no more recurrent states"
    return findings, ""


def without_whole(findings: ServerFindings, sizing: ServerSizing) -> ServerFindings:
    """Return the findings of a server that would start on whole GPUs, if pins did not prevent that. It gets somewhat more instead."""
    more_bytes = _beyond_failure(findings, sizing) if findings.failures <= MAX_SIZE_FAILURES else 0
    return replace(findings, needs_whole=False, extra_bytes=findings.extra_bytes + max(0, more_bytes))


def _beyond_failure(findings: ServerFindings, sizing: ServerSizing) -> int:
    least_bytes = sizing.fixed_bytes + sizing.usual_tokens * sizing.token_bytes
    return round(FAILED_FACTOR * sizing.usable_share * findings.failed_bytes) - least_bytes


def after_start(findings: ServerFindings, start: StatedStart) -> ServerFindings:
    """Add what a server has stated after its start."""
    sizing, size_bytes, cache_tokens, context_tokens, counts_whole_requests = start
    is_limited_by_memory = cache_tokens < WHOLE_CONTEXT * context_tokens
    if context_tokens and not is_limited_by_memory:
        findings = replace(findings, context_limit=context_tokens)
    elif context_tokens and not size_bytes:
        findings = replace(findings, whole_context=min(context_tokens, cache_tokens or context_tokens))
    if not cache_tokens:
        return findings

    if counts_whole_requests and context_tokens:
        cache_tokens = sizing.cache.tokens_meant_by(cache_tokens, context_tokens)
    expected_tokens = sizing.tokens_in(size_bytes or sizing.whole_bytes)
    missing_bytes = (expected_tokens - cache_tokens) * sizing.token_bytes
    if findings.needs_whole and not size_bytes:
        extra_bytes = sizing.extra_bytes + max(0, missing_bytes, _beyond_failure(findings, sizing))
        return replace(findings, extra_bytes=extra_bytes, needs_whole=findings.failures >= MAX_SIZE_FAILURES)
    if cache_tokens < (1 - TOLERANCE) * expected_tokens:
        return replace(findings, extra_bytes=sizing.extra_bytes + missing_bytes)
    if cache_tokens > 2 * expected_tokens and not findings.failures:  # only half, in case a token is smaller than estimated
        return replace(findings, extra_bytes=max(0, sizing.extra_bytes + missing_bytes // 2))
    return findings
