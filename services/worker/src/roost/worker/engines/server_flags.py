"""Read the arguments that an entry adds to the vLLM or SGLang preset. No IO."""

import re
from collections.abc import Sequence
from typing import Final

from roost.cluster.model_spec import ModelSpec

PRESETS_WITH_FAMILIES: Final = ("vllm", "sglang")


def has_flag(args: Sequence[str], *flags: str) -> bool:
    """Return whether one of these flags is among a server's arguments, in any of its spellings."""
    return any(re.split("[=.]", word, maxsplit=1)[0].replace("_", "-") in flags for word in args)


def adds_priorities(spec: ModelSpec) -> bool:
    """Return whether it is the preset, and not the user, that makes a server's queue follow priorities."""
    if spec.command or spec.lacks_priorities or spec.preset not in PRESETS_WITH_FAMILIES:
        return False
    return not has_flag(spec.args, "--config", "--scheduling-policy", "--schedule-policy", "--scheduler-cls")
