"""Fingerprint the CPU's vector instruction sets, which affect floating-point rounding."""

import hashlib
import platform
import re
from pathlib import Path
from typing import Final

CPUINFO: Final = Path("/proc/cpuinfo")
# The flags that select ggml's CPU backend variant: x86 first, then Arm.
_VECTOR_FLAGS: Final = re.compile(r"sse4_2|f16c|fma|bmi2|avx\w*|amx\w*|asimddp|asimdhp|i8mm|bf16|sve\w*|sme\w*")


def cpu_fingerprint(cpuinfo: Path = CPUINFO) -> str:
    """Return the CPU architecture plus a short hash of its vector extensions, or only the architecture if those are unknown."""
    try:
        text = cpuinfo.read_text("utf-8", "replace")
    except OSError:
        return platform.machine()
    flags = re.search(r"^(?:flags|Features)\s*:(.*)$", text, re.MULTILINE)
    if flags is None:
        return platform.machine()
    chosen = sorted({flag for flag in flags[1].split() if _VECTOR_FLAGS.fullmatch(flag)})
    return f"{platform.machine()}-{hashlib.sha256(' '.join(chosen).encode()).hexdigest()[:8]}"
