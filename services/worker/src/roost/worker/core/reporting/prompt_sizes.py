"""Turn what a worker knows of a prompt, which is its bytes, into tokens. Only the server's response gives their true number."""

from typing import Final, NamedTuple

from roost.cluster.prefix import NO_TEXT, USUAL_TOKEN_SIZE, TextBytes, TokenSize
from roost.cluster.work import MIN_TOKEN_BYTES

DECAY: Final = 0.9  # of the earlier prompts' weight, with each new one


class KnownPrompt(NamedTuple):
    """A prompt of `length`, of which the server should have the start, `cached`.

    If it continues a conversation, the server has counted `cached_tokens` in that start, or else 0. Others share `shared_tokens` of it.
    The server has evicted `lost` more of it. A cache of `depth_tokens` would have kept all.
    """

    length: TextBytes
    cached: TextBytes = NO_TEXT
    cached_tokens: int = 0
    shared_tokens: int = 0
    is_next_turn: bool = False
    lost: TextBytes = NO_TEXT
    depth_tokens: int = 0


class ExpectedPrompt(NamedTuple):
    """A prompt's `tokens`, of which the server should have `cached_tokens`. Other conversations have `shared_tokens` too."""

    tokens: int = 0
    cached_tokens: int = 0
    shared_tokens: int = 0


def estimated(prompt: KnownPrompt, size: TokenSize) -> ExpectedPrompt:
    """Return a prompt's tokens before the server has counted them."""
    cached_tokens = prompt.cached_tokens or size.tokens(prompt.cached)
    return _expected(prompt, cached_tokens + size.tokens(TextBytes(prompt.length - prompt.cached)), cached_tokens)


def counted(prompt: KnownPrompt, tokens: int) -> ExpectedPrompt:
    """Return the parts of a prompt in which the server has counted `tokens`."""
    cached_tokens = prompt.cached_tokens or tokens * prompt.cached // max(1, prompt.length)
    return _expected(prompt, tokens, min(tokens, cached_tokens))


def _expected(prompt: KnownPrompt, tokens: int, cached_tokens: int) -> ExpectedPrompt:
    shared_tokens = min(cached_tokens, prompt.shared_tokens) if prompt.is_next_turn else cached_tokens
    return ExpectedPrompt(tokens, cached_tokens, shared_tokens)


class TokenSizeMeter:
    """Learns one model's `size`. Long prompts count for more, as they do in its work."""

    def __init__(self) -> None:
        self.size = USUAL_TOKEN_SIZE
        self._bytes = 0.0
        self._tokens = 0.0

    @property
    def reported_bytes(self) -> float:
        """The bytes per token, or 0.0 before any prompt."""
        return self.size.token_bytes if self._tokens else 0.0

    def record(self, length: TextBytes, tokens: int) -> None:
        if length and tokens:
            self._bytes = DECAY * self._bytes + length
            self._tokens = DECAY * self._tokens + tokens
            self.size = TokenSize(max(MIN_TOKEN_BYTES, round(self._bytes / self._tokens, 2)))
