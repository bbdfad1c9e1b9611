"""Parse and compare fingerprints: strings ("name=value;...") that list the worker settings that affect a model's output.

Workers with equal fingerprints produce the same text for the same request.
"""

import re
from typing import Final

WEIGHTS: Final = "model"  # identifies the weights, and so the vocabulary
ADAPTER: Final = "adapter"  # identifies the weights of a LoRA adapter; absent for a base model
CPU_TYPE: Final = "processor"  # identifies the CPU type, which no setting can change
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")


def parts_of(fingerprint: str) -> dict[str, str]:
    """Parse a worker's fingerprint ("name=value;..." of everything that affects a model's output) into its values by name."""
    return {name: value for name, _, value in (part.partition("=") for part in fingerprint.split(";")) if name}


def weights_digest(fingerprint: str) -> str:
    """Return the digest of a model's weights, or "" if its engine knows them only by a name, which may differ between workers."""
    weights = parts_of(fingerprint).get(WEIGHTS, "")
    return weights if _DIGEST.fullmatch(weights) else ""


def difference(begun_by: str, continued_by: str) -> tuple[str, ...]:
    """Compare two workers' engine settings, to tell whether a failover could change the output. Return the differing names, sorted.

    Each argument has the form "name=value;...". If the original worker's settings are unknown (empty), the result is the placeholder name
    "fingerprint".
    """
    if not begun_by:
        return ("fingerprint",)
    first, second = parts_of(begun_by), parts_of(continued_by)
    return tuple(sorted(name for name in first.keys() | second.keys() if first.get(name) != second.get(name)))


def describe_mismatch(begun_by: str, continued_by: str) -> str:
    """Say how the fingerprint of the engine that began a generation differs from another, or return "" if they are equal."""
    if not begun_by:
        return "the original engine's fingerprint is missing"
    if not (differs := difference(begun_by, continued_by)):
        return ""
    first, second = parts_of(begun_by), parts_of(continued_by)
    changes = ", ".join(f"{name} was {first.get(name, 'none')[:40]} and is {second.get(name, 'none')[:40]}" for name in differs[:4])
    return f"the generation started on a different engine: {changes}"
