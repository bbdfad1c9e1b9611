"""Correct the way in which a vLLM or SGLang server is started, by its own figures and errors. No IO.

1. A server that rejects an argument which Roost has added starts again without it.
2. One that lacks memory in a part of its GPUs starts again on all of them, as if it were not sized. Beside a pin, it gets a larger part.
   If its error blames its size, it first tries the free memory, so that its neighbours can stay.
3. After any other failure, or if others have taken its memory, it first gets one more start with the same size.
4. A hybrid model whose batch is too large for whole GPUs gets the batch that vLLM names.
5. The KV cache that a server states shows how much memory its estimate lacks. Two different sizes also show what a token costs.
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
MIN_SPAN_BYTES: Final = 500_000_000  # between two sizes, or their noise would pass for the cost of a token
WHOLE_CONTEXT: Final = 1.05  # a cache of this multiple of the server's context has not limited it
_USAGE_ERROR: Final = re.compile(r"error: (?:unrecognized arguments|argument).*")
_PARSER_ERROR: Final = re.compile(
    r"invalid tool call parser|requires tool_parser|cannot be used with the tokenizer|tool parser could not", re.IGNORECASE
)
_PRIORITY_ERROR: Final = re.compile(r"Error: .*(priority scheduling|scheduling.policy)", re.IGNORECASE)
_TOO_FEW_BLOCKS: Final = re.compile(r"exceeds available Mamba cache blocks \(([1-9]\d{0,5})\)")

# An allocation has failed, as CUDA, HIP, Vulkan, PyTorch and llama.cpp word it.
_OUT_OF_MEMORY: Final = re.compile(
    r"out of (\w+ )?memory(?!\?)|OutOf(Device)?Memory|ALLOC_FAILED|(failed|unable) to allocate(?! shared)", re.IGNORECASE
)
# The share of vLLM or SGLang leaves nothing for a KV cache. On a CPU, vLLM 0.32 words that as a request for less than 0 GiB.
_NO_CACHE: Final = re.compile(
    r"No available memory for the cache|not enough (GPU )?memory|leave no GPU memory|leaving none for the KV cache"
    r"|state cache is too small|SWA pool .*cannot hold|requested memory for kv \((-|0\.0+/)",
    re.IGNORECASE,
)
_CONTEXT_TOO_LONG: Final = re.compile(r"larger than the available KV cache memory")
# Other processes hold a part of its share, or have changed their memory during its start. A larger share does not cure that.
_CROWDED: Final = re.compile(
    r"less than desired [GC]PU memory|less than the engine's budget|less than requested memory for kv \((?!-|0\.0+/)"
    r"|Error in memory profiling|Error: The memory capacity is unbalanced"
)
_NOTICE: Final = re.compile(r"^.{0,60}\b(?:DEBUG|INFO|WARNING) \d\d-\d\d .*", re.MULTILINE)  # vLLM has gone on after such a line


class StatedStart(NamedTuple):
    """A server that has started with `size_bytes` (0: whole) of its `sizing`, and the tokens that it states (0: none)."""

    sizing: ServerSizing
    size_bytes: int
    cache_tokens: int
    context_tokens: int
    counts_whole_requests: bool = False  # vLLM's figure does
    unavailable_bytes: int = 0  # of its size were not free, so it may have taken a smaller cache


def names_memory(output: str) -> bool:
    """Return whether a server's output says that memory was lacking. A context that is too long for its `size` does not count."""
    errors = _NOTICE.sub("", output)
    return any(pattern.search(errors) for pattern in (_OUT_OF_MEMORY, _NO_CACHE, _CROWDED))


def lacks_cache(output: str) -> bool:
    """Return whether a server's output says that its own share, whatever else was free, leaves nothing for a KV cache."""
    errors = _NOTICE.sub("", output)
    return _NO_CACHE.search(errors) is not None and not _CROWDED.search(errors)


def after_failure(findings: ServerFindings, started: ModelSpec, output: str, *, was_crowded: bool = False) -> tuple[ServerFindings, str]:
    """Return the findings after a server has ended with this `output`, and how it starts next. That is "" if nothing can help.

    `was_crowded`: other processes may have taken memory that was meant for it.
    """
    usage_error = " ".join(_USAGE_ERROR.findall(output))
    if started.tool_parser and (TOOL_FLAG in usage_error or _PARSER_ERROR.search(output)):
        return replace(findings, lacks_tool_parser=True), f"without the tool parser {started.tool_parser}, which it has rejected"
    if not started.lacks_priorities and (re.search("priority|scheduling-policy", usage_error) or _PRIORITY_ERROR.search(output)):
        return replace(findings, lacks_priorities=True), "without priorities, which it has rejected"
    if usage_error:
        return findings, ""
    if started.auto_size is not None and started.auto_size.size_bytes:
        return _after_sized_failure(findings, started.auto_size.size_bytes, _NOTICE.sub("", output), was_crowded=was_crowded)
    found = _TOO_FEW_BLOCKS.search(output)
    if found and int(found[1]) < started.max_parallel and not has_flag(started.args, "--max-num-seqs", "--config"):
        return replace(findings, max_batch=int(found[1])), f"with a batch of {found[1]}, since its memory holds no more recurrent states"
    return findings, ""


def _after_sized_failure(findings: ServerFindings, size_bytes: int, errors: str, *, was_crowded: bool) -> tuple[ServerFindings, str]:
    is_too_small = any(pattern.search(errors) for pattern in (_NO_CACHE, _CONTEXT_TOO_LONG, _TOO_FEW_BLOCKS))
    if not is_too_small and not names_memory(errors):
        return replace(findings, has_retried=True), "" if findings.has_retried else "once more with the same memory"
    was_crowded = was_crowded or bool(_CROWDED.search(errors))
    if was_crowded and not findings.was_crowded:
        return replace(findings, was_crowded=True), "once more with the same memory, of which others had taken a part"
    if findings.trial_bytes:
        return replace(findings, trial_bytes=0, was_crowded=False), "on whole GPUs"
    failed = replace(findings, needs_whole=True, failures=findings.failures + 1, failed_bytes=size_bytes, was_crowded=False)
    return replace(failed, was_too_small=is_too_small and not was_crowded), "with more memory"


def with_trial(findings: ServerFindings, free_bytes: int) -> ServerFindings:
    """Return the findings of a server that was too small, and first tries the size that free memory holds, or a somewhat larger one."""
    return replace(findings, trial_bytes=max(free_bytes, round(FAILED_FACTOR * findings.failed_bytes)))


def without_whole(findings: ServerFindings, sizing: ServerSizing) -> ServerFindings:
    """Return the findings of a server that would start on whole GPUs, if pins did not prevent that. It gets somewhat more instead."""
    findings = replace(findings, needs_whole=False, trial_bytes=0)
    if findings.failures > MAX_SIZE_FAILURES:
        return findings
    return replace(findings, extra_bytes=max(findings.extra_bytes, _extra_beyond_failure(findings, sizing)))


def _extra_beyond_failure(findings: ServerFindings, sizing: ServerSizing) -> int:
    """Return the `extra_bytes` with which the least size is well above the one that has failed."""
    least_bytes = sizing.fixed_bytes - sizing.extra_bytes + sizing.usual_tokens * sizing.token_bytes
    return round(FAILED_FACTOR * sizing.usable_share * findings.failed_bytes) - least_bytes


def after_start(findings: ServerFindings, start: StatedStart) -> ServerFindings:
    """Add what a server has stated after its start."""
    sizing, size_bytes, cache_tokens, context_tokens, counts_whole_requests, unavailable_bytes = start
    findings = replace(findings, has_retried=False)
    is_limited_by_memory = cache_tokens < WHOLE_CONTEXT * context_tokens
    if context_tokens and not is_limited_by_memory:
        findings = replace(findings, context_limit=context_tokens)
    elif context_tokens and not size_bytes and not unavailable_bytes:
        findings = replace(findings, whole_context=min(context_tokens, cache_tokens or context_tokens))
    if not cache_tokens:
        return findings

    if counts_whole_requests and context_tokens:
        cache_tokens = sizing.cache.tokens_meant_by(cache_tokens, context_tokens)
    available_bytes = (size_bytes or sizing.whole_bytes) - unavailable_bytes
    # A larger cache means nothing if the server may have had more: on whole GPUs, or of what seemed unavailable.
    is_size_known = size_bytes > 0 and not unavailable_bytes
    if is_size_known or cache_tokens <= sizing.tokens_in(available_bytes):
        findings = _with_stated_cache(findings, sizing, available_bytes, cache_tokens)
    if findings.needs_whole and (not size_bytes or (findings.trial_bytes and size_bytes > findings.failed_bytes)):
        if findings.was_too_small:
            findings = replace(findings, least_extra_bytes=max(findings.least_extra_bytes, _extra_beyond_failure(findings, sizing)))
        findings = replace(findings, needs_whole=findings.failures >= MAX_SIZE_FAILURES, trial_bytes=0)
    return replace(findings, extra_bytes=max(findings.extra_bytes, findings.least_extra_bytes))


def _with_stated_cache(findings: ServerFindings, sizing: ServerSizing, size_bytes: int, tokens: int) -> ServerFindings:
    """Correct the estimate of a server whose KV cache holds `tokens` at this size.

    Its room is what the first estimate leaves for the cache. So room = extra bytes + tokens * bytes per token, and two starts give both.
    """
    room_bytes = round(sizing.usable_share * size_bytes) - sizing.fixed_bytes + sizing.extra_bytes
    token_bytes = _token_bytes_between(findings.last_cache, (room_bytes, tokens))
    findings = replace(findings, last_cache=(room_bytes, tokens))
    expected_tokens = sizing.tokens_in(size_bytes)
    lacking_bytes = room_bytes - tokens * sizing.token_bytes
    noise_bytes = TOLERANCE * (sizing.extra_bytes + sizing.usual_tokens * sizing.token_bytes)
    if abs(lacking_bytes) <= noise_bytes < sizing.extra_bytes - lacking_bytes:  # the first estimate was right, and an earlier start misled
        return replace(findings, extra_bytes=max(0, lacking_bytes))
    if abs(tokens - expected_tokens) <= TOLERANCE * expected_tokens and not findings.needs_whole:
        return findings
    if token_bytes and abs(token_bytes - sizing.token_bytes) > TOLERANCE / 2 * sizing.token_bytes:
        return replace(findings, token_bytes=token_bytes, extra_bytes=max(0, room_bytes - tokens * token_bytes))
    if token_bytes or tokens < expected_tokens:
        return replace(findings, extra_bytes=max(0, lacking_bytes))
    # The surplus may be that of cheaper tokens. Give up only what the least size can spare even then.
    spare_bytes = round(sizing.usual_tokens * sizing.token_bytes * (1 - expected_tokens / tokens))
    return replace(findings, extra_bytes=max(0, sizing.extra_bytes - spare_bytes))


def _token_bytes_between(one: tuple[int, int], other: tuple[int, int]) -> int:
    """Return the bytes of a token that two pairs of room and tokens show, or 0 if they are too much alike."""
    (small_bytes, few_tokens), (large_bytes, many_tokens) = sorted((one, other))
    if few_tokens <= 0 or few_tokens > (1 - TOLERANCE) * many_tokens:
        return 0
    if large_bytes - small_bytes < max(MIN_SPAN_BYTES, TOLERANCE * large_bytes):
        return 0
    return (large_bytes - small_bytes) // (many_tokens - few_tokens)
