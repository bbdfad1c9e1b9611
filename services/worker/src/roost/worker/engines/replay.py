"""Choose how to prefill a generation's earlier output after a failover, and decide whether the continuation will be identical.

A model's output depends on its batch shapes. Replaying generated tokens one by one restores the exact state, which the simulated engine
models. Prefilling them in chunks, as llama.cpp does, is several times faster, but occasionally changes the output.
"""

import math
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import WEIGHTS, difference, parts_of
from roost.worker.engines.interface import Resume, ResumePolicy

FAST_REPLAY_S: Final = 2.0  # under the FAST policy, a longer exact replay gives way to an approximate one


@dataclass(frozen=True, slots=True)
class TokenReplay:
    """The output generated before a failover, as token ids or text, which the new worker must prefill to rebuild the KV cache.

    - `exactly_within_s`: the time allowed for token-by-token prefill, which reproduces the original run exactly. If that would take longer,
      the tokens are batched.
    - `approximate_because`: any other reason why the remaining output may differ from an uninterrupted run.
    """

    ids: tuple[int, ...] = ()
    text: str = ""
    exactly_within_s: float = math.inf
    approximate_because: str = ""


NO_REPLAY: Final = TokenReplay()


def choose_replay(resume: Resume | None, fingerprint: str, *, is_seeded: bool = False) -> TokenReplay:
    """Decide how to rebuild a request's KV cache after a failover: token by token (exact) or in batches (faster).

    If the previous worker had different weights, its token ids are unusable and its output text is needed. Raises InvalidField if that text
    is missing. A request with its own seed (`is_seeded`) is replayed exactly, however long that takes.
    """
    if resume is None or resume.first_index == 0:
        return NO_REPLAY
    differs = difference(resume.fingerprint, fingerprint)
    knows_ids = WEIGHTS not in differs
    if not resume.ids or (resume.text and not knows_ids):
        why = describe_mismatch(resume.fingerprint, fingerprint) or "the earlier output has no token ids"
        return TokenReplay(text=resume.text, exactly_within_s=0.0, approximate_because=why)
    if not knows_ids:
        raise InvalidField("generated.text", "is required, because generated.ids come from different weights than this worker's")
    if differs:
        why = describe_mismatch(resume.fingerprint, fingerprint)
        return TokenReplay(ids=resume.ids, exactly_within_s=0.0, approximate_because=why)
    within_s = math.inf if is_seeded or resume.policy is ResumePolicy.EXACT else FAST_REPLAY_S
    return TokenReplay(ids=resume.ids, exactly_within_s=within_s)


def describe_mismatch(begun_by: str, continued_by: str) -> str:
    """Say how the fingerprint of the engine that began a generation differs from another, or return "" if they are equal."""
    if not begun_by:
        return "the original engine's fingerprint is missing"
    if not (differs := difference(begun_by, continued_by)):
        return ""
    first, second = parts_of(begun_by), parts_of(continued_by)
    changes = ", ".join(f"{name} was {first.get(name, 'none')[:40]} and is {second.get(name, 'none')[:40]}" for name in differs[:4])
    return f"the generation started on a different engine: {changes}"


def too_slow_reason(tokens: int, seconds: float) -> str:
    """Build the message that tells a client why its output may differ after a failover: rebuilding the exact KV cache was too slow."""
    return f"replaying {tokens} tokens one by one would take about {seconds:.1f} s; ask for an exact resume to force it"
