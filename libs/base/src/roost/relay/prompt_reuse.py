"""What a model server reports of its prefix cache."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PromptReuse:
    """The prompt tokens that a server took from its prefix cache, and those that it computed. Both are -1 if it did not say."""

    reused: int = -1
    recomputed: int = -1


UNKNOWN_REUSE = PromptReuse()
