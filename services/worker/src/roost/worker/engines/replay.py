"""Choose how to prefill a generation's earlier output after a failover, and decide whether the continuation will be identical.

A model's output depends on its batch shapes. Prefilling the prompt in the original chunks and replaying generated tokens one by one
restores the exact state. Prefilling everything in chunks is several times faster, but occasionally changes the output.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import WEIGHTS, difference, parts_of
from roost.worker.engines.interface import Resume, ResumePolicy

FAST_REPLAY_S: Final = 2.0  # under the FAST policy, a longer exact replay gives way to an approximate one
SAMPLED_TOKENS: Final = 4  # tokens to replay before extrapolating, since the first ones are slower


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
        why = _describe_mismatch(resume, fingerprint, differs) if differs else "the earlier output has no token ids"
        return TokenReplay(text=resume.text, exactly_within_s=0.0, approximate_because=why)
    if not knows_ids:
        raise InvalidField("generated.text", "is required, because generated.ids come from different weights than this worker's")
    if differs:
        why = _describe_mismatch(resume, fingerprint, differs)
        return TokenReplay(ids=resume.ids, exactly_within_s=0.0, approximate_because=why)
    within_s = math.inf if is_seeded or resume.policy is ResumePolicy.EXACT else FAST_REPLAY_S
    return TokenReplay(ids=resume.ids, exactly_within_s=within_s)


def _describe_mismatch(resume: Resume, fingerprint: str, differs: Sequence[str]) -> str:
    if not resume.fingerprint:
        return "the original engine's fingerprint is missing"
    first, second = parts_of(resume.fingerprint), parts_of(fingerprint)
    changes = ", ".join(f"{name} was {first.get(name, 'none')[:40]} and is {second.get(name, 'none')[:40]}" for name in differs[:4])
    return f"the generation started on a different engine: {changes}"


def too_slow_reason(tokens: int, seconds: float) -> str:
    """Build the message that tells a client why its output may differ after a failover: rebuilding the exact KV cache was too slow."""
    return f"replaying {tokens} tokens one by one would take about {seconds:.1f} s; set resume_policy EXACT to force it"


class PrefillBatches:
    """Splits a prompt, plus any tokens generated before a failover, into prefill batches of at most `batch_tokens`.

    Batch sizes affect the output, so these repeat those of the original run: full batches for the prompt, then 1 generated token at a
    time. If that is too slow, it batches the generated tokens too.

    The first `known` tokens are skipped because they are already in a restored KV cache. Such a cache must cover the whole prompt.
    """

    def __init__(self, prompt: Sequence[int], replay: TokenReplay, *, batch_tokens: int, known: int = 0) -> None:
        self._prompt = prompt
        self._replay = replay
        self._batch_tokens = batch_tokens
        self._replaying_since: float | None = None
        self._is_one_by_one = replay.exactly_within_s > 0
        self.approximate_because = replay.approximate_because
        self.done = known
        self.total = len(prompt) + len(replay.ids)

    @property
    def is_done(self) -> bool:
        return self.done == self.total

    def next_batch(self, now: float) -> Sequence[int]:
        """Return the next batch to prefill. Call again once it is processed. `now` is in seconds on any clock."""
        if self.done < len(self._prompt):
            piece = self._prompt[self.done : self.done + self._batch_tokens]
        else:
            replayed = self.done - len(self._prompt)
            piece = self._replay.ids[replayed : replayed + self._next_size(replayed, now)]
        self.done += len(piece)
        return piece

    def _next_size(self, replayed: int, now: float) -> int:
        if self._is_one_by_one:
            self._check_replay_time(replayed, now)
        return 1 if self._is_one_by_one else self._batch_tokens

    def _check_replay_time(self, replayed: int, now: float) -> None:
        """Switch to batched prefill if rebuilding the KV cache token by token after a failover would take too long.

        Batching is faster, but may change the output.
        """
        if self._replaying_since is None:
            self._replaying_since = now
        if replayed < SAMPLED_TOKENS:
            return
        expected_s = (now - self._replaying_since) / replayed * len(self._replay.ids)
        if expected_s > self._replay.exactly_within_s:
            self._is_one_by_one = False
            self.approximate_because = too_slow_reason(len(self._replay.ids), expected_s)

    def __repr__(self) -> str:
        how = "one by one" if self._is_one_by_one else "in chunks"
        return f"<PrefillBatches {self.done}/{self.total} read, generated tokens {how}>"
