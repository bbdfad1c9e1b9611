"""Describe a simulated prompt by the ids of its blocks. An id stands for its block and for all that comes before it."""

import hashlib
from collections.abc import Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from roost.cluster.prefix import TOKEN_BYTES, PromptHashes, TextBytes, block_ends


class BlockIds(NamedTuple):
    """The ids of a prompt's leading blocks, in runs of consecutive ids. Tokens beyond them are shared with no other prompt."""

    runs: tuple[range, ...]
    block_tokens: int

    def expand(self) -> list[int]:
        """Return one id for each block."""
        return list(chain.from_iterable(self.runs))

    def scoped(self, scope: str) -> BlockIds:
        """Return ids that match only those of the same scope."""
        offset = _hash(scope) >> 8
        runs = [range(run.start + offset, run.stop + offset) for run in self.runs]
        return BlockIds(tuple(runs), self.block_tokens)

    def with_system_prompt(self, tokens: int) -> BlockIds:
        """Replace the blocks within the first `tokens` by those of one system prompt, whose ids are negative."""
        system = range(-(tokens // self.block_tokens), 0)
        runs: list[range] = []
        for run in self.runs:
            runs.append(system[: len(run)])
            runs.append(run[len(system) :])
            system = system[len(run) :]
        return BlockIds(tuple(filter(None, runs)), self.block_tokens)

    def hashes(self, prompt_tokens: int, token_bytes: float = 0.0) -> PromptHashes:
        """Return the hashes that a client sends. A partial block is left out, because its id changes when the next turn fills it."""
        ids = self.expand()
        whole_blocks = min(len(ids), prompt_tokens // self.block_tokens)
        block_bytes = round(self.block_tokens * (token_bytes or TOKEN_BYTES))
        ends = block_ends(whole_blocks * block_bytes)
        blocks = [_hash(f"{ids[(end - 1) // block_bytes]} {end}") for end in ends]
        return PromptHashes(tuple(blocks), TextBytes(ends[-1] if ends else 0))


def runs_of(ids: Sequence[int]) -> tuple[range, ...]:
    """Join consecutive ids into runs."""
    starts = [at for at, block in enumerate(ids) if at == 0 or block != ids[at - 1] + 1]
    return tuple(range(ids[start], ids[end - 1] + 1) for start, end in pairwise([*starts, len(ids)]))


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())
