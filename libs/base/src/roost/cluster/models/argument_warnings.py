"""Find likely mistakes in the `args` that an entry adds to a preset. They are no errors, since a wrapper may accept anything. No IO."""

import json
import re
from collections.abc import Iterator, Mapping
from itertools import pairwise, takewhile
from typing import Final

from roost.cluster.models.gpu_flags import parallel_flags_of

_PACKED: Final = re.compile(r"--?[a-z][\w.-]*\s+\S")  # a flag and its value in one word
_DASHES: Final = ("\N{EM DASH}", "\N{EN DASH}")
# For each flag that a preset passes itself: the option that Roost takes its value from, and the remedy.
_OWN_FLAGS: Final = {
    "--port": ("port", "remove it, or set options.port instead"),
    "--served-model-name": ("served_name", "remove it, and give the model another name with `aliases`"),
    "--host": ("host", "remove it; callers reach the model through the gateway"),
    "--api-key": ("", "remove it, and give callers keys with `roost api-keys create`"),
    "--model": ("", "remove it, and name the weights in `source`"),
    "--model-path": ("", "remove it, and name the weights in `source`"),
}
_CONTEXTS: Final = ("--max-model-len", "--context-length")
_SHARES: Final = ("--gpu-memory-utilization", "--mem-fraction-static")
_NEED_A_VALUE: Final = (
    *_SHARES,
    *_CONTEXTS,
    "--max-num-seqs",
    "--tensor-parallel-size",
    "--dtype",
    "--quantization",
    "--chat-template",
    "--tool-call-parser",
    "--reasoning-parser",
)


def argument_warnings(name: str, entry: Mapping[str, object]) -> list[str]:
    """Return a warning for each argument in a model's table that will probably keep its server from starting or responding."""
    args, options = entry.get("args"), entry.get("options")
    if not entry.get("preset") or "command" in entry or not isinstance(args, list):
        return []
    words = [str(each) for each in args]
    problems = [*_problems(words, options if isinstance(options, Mapping) else {}, name), *_contradictions(words, entry)]
    return [f"args of {name}: {problem}" for problem in problems]


def _contradictions(words: list[str], entry: Mapping[str, object]) -> Iterator[str]:
    """Yield where the arguments state another number than the entry's own keys do."""
    gpus, flags = entry.get("gpus"), parallel_flags_of(words)
    is_exact = flags.has_tensor_size  # otherwise tensor parallelism gets the GPUs that are left
    if isinstance(gpus, int) and flags.gpus and (flags.gpus > max(1, gpus) or (is_exact and flags.gpus < gpus)):
        yield f"`gpus` is {gpus}, but the parallel flags ask for {flags.gpus}; remove `gpus`, and it follows the flags"
    limits = entry.get("limits")
    context_tokens = limits.get("context_tokens") if isinstance(limits, Mapping) else None
    split = [part for word in words for part in word.split("=", 1)]
    for flag, value in pairwise(split):
        is_context = flag.replace("_", "-") in _CONTEXTS and re.fullmatch("[0-9]{1,10}", value)
        if is_context and isinstance(context_tokens, int) and int(value) != context_tokens:
            yield f"{flag} {value} overrides limits.context_tokens, which is {context_tokens}; remove one of them"


def _problems(words: list[str], options: Mapping[str, object], name: str) -> Iterator[str]:
    if words and not words[0].startswith(("-", "{", "\\", *_DASHES)):
        yield "the first argument is not a flag; Roost writes the program and the weights itself, so give only the flags that follow them"
    own_values = {"served_name": name, "host": "127.0.0.1", **options}
    for position, word in enumerate(words):
        flag, _, joined = word.partition("=")
        flag = flag.replace("_", "-")
        values = [joined] if joined else list(takewhile(lambda each: not re.match(r"-\D", each), words[position + 1 :]))
        if word.startswith(_DASHES):
            yield f"{flag} starts with a typographic dash; type two hyphens"
        elif word.strip() == "\\":
            yield f"argument {position + 1} is left over from a line break; remove it"
        elif flag in _NEED_A_VALUE and not values:
            yield f"{flag} lacks its value"
        elif flag in _SHARES and re.fullmatch(r"[\d.]+%|([2-9]|[1-9]\d+)(\.\d*)?|1\.0*[1-9]\d*", values[0]):
            yield f"{flag} is a share between 0 and 1, such as 0.9"
        elif _PACKED.match(word):
            flag = word.split()[0]
            yield f"{flag} and its value are one argument; write them as two, as in {json.dumps([flag, 'VALUE'])}"
        elif flag in _OWN_FLAGS:
            option, remedy = _OWN_FLAGS[flag]
            has_placeholder = any(each.startswith("{") for each in values)
            has_own_key = flag == "--api-key" and "api_key_env" in options
            if not (has_placeholder or has_own_key or str(own_values.get(option)) in values):
                yield f"Roost sets {flag} itself, and relies on its own value; {remedy}"
