"""Read the arguments that an entry adds to the vLLM or SGLang preset. No IO."""

import re
from collections.abc import Sequence
from typing import Final

from roost.cluster.model_spec import ModelSpec

PRESETS_WITH_FAMILIES: Final = ("vllm", "sglang")
_FRACTION: Final = re.compile(r"""(--(?:gpu[-_]memory[-_]utilization|mem-fraction-static))[ =]["']?([01]?\.[0-9]{1,20}|1)(?![^\s"'])""")
_POOLING: Final = re.compile(r"--runner[ =]pooling|--convert[ =](embed|classify)|--is-embedding|For(Sequence|Token)Classification")


def has_flag(args: Sequence[str], *flags: str) -> bool:
    """Return whether one of these flags is among a server's arguments, in any of its spellings."""
    return any(re.split("[=.]", word, maxsplit=1)[0].replace("_", "-") in flags for word in args)


def stated_fraction(spec: ModelSpec) -> tuple[str, float]:
    """Return the flag with which an entry gives vLLM or SGLang a share of each GPU, and that share. Return ("", 0.0) if it has none."""
    found = _FRACTION.findall(" ".join((*spec.command, *spec.args)))
    return (found[-1][0], float(found[-1][1])) if found and 0 < float(found[-1][1]) <= 1 else ("", 0.0)


def makes_pooling_model(args: Sequence[str]) -> bool:
    """Return whether a server's arguments turn a chat model into an embedder or a reranker."""
    return _POOLING.search(" ".join(args)) is not None


def adds_priorities(spec: ModelSpec) -> bool:
    """Return whether it is the preset, and not the user, that makes a server's queue follow priorities."""
    if spec.command or spec.lacks_priorities or spec.preset not in PRESETS_WITH_FAMILIES:
        return False
    return not has_flag(spec.args, "--config", "--scheduling-policy", "--schedule-policy", "--scheduler-cls")
