"""A scheduler's own count of the conversations on a worker that has reported no work for the model."""

import math
from typing import Final, NamedTuple

from roost.cluster.work import ModelWork

FADE_S: Final = 300.0  # a conversation counts from its start, and nothing shows its end


class SentConversations(NamedTuple):
    """The conversations that were started on a worker, each with a weight that has faded until `as_of`."""

    conversations: float = 0.0
    tokens: float = 0.0
    as_of: float = 0.0

    def with_another(self, tokens: int, now: float) -> SentConversations:
        kept = self._kept(now)
        return SentConversations(kept * self.conversations + 1.0, kept * self.tokens + tokens, now)

    def as_work(self, now: float) -> ModelWork:
        kept = self._kept(now)
        return ModelWork(conversations=kept * self.conversations, conversation_tokens=round(kept * self.tokens))

    def _kept(self, now: float) -> float:
        return math.exp(min(0.0, self.as_of - now) / FADE_S)
