"""Have requests with a long common prefix wait for the first of them, so that the prefix is computed once."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress

from roost.cluster.prefix import TOKEN_BYTES
from roost.worker.conversations.matching import LONG_PREFILL_BYTES, Conversation, common_prefix_length


class Sibling:
    """A request that has gone ahead. While it `is_preparing`, it may still save a prefix for those that wait."""

    def __init__(self, prompt: Conversation) -> None:
        self.prompt = prompt
        self.is_preparing = True


class Siblings:
    """The requests with long prompts on one server."""

    def __init__(self) -> None:
        self.waiting: list[Conversation] = []
        self._ahead: list[Sibling] = []
        self._changed = asyncio.Event()

    async def enter(self, prompt: Conversation, cached_bytes: Callable[[], int], token_s: Callable[[], float]) -> Sibling:
        """Wait while another request has much more of the prompt than `cached_bytes`. Follow with `leave`.

        A slot cannot be saved during a response, so the wait for one lasts at most as long as the prefill that it would save.
        """
        give_up_at = math.inf
        self.waiting.append(prompt)
        try:
            while useful := self._useful_to(prompt, cached_bytes):
                now, limit_s = time.monotonic(), None
                if not any(each.is_preparing for each in useful):
                    give_up_at = min(give_up_at, now + max(useful.values()) / TOKEN_BYTES * token_s())
                    if (limit_s := give_up_at - now) <= 0:
                        break
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), limit_s)
        finally:
            self.waiting.remove(prompt)
        sibling = Sibling(prompt)
        self._ahead.append(sibling)
        return sibling

    def _useful_to(self, prompt: Conversation, cached_bytes: Callable[[], int]) -> dict[Sibling, int]:
        """Return the requests that are worth waiting for, with the bytes of prefill that each would save."""
        shared = {each: common_prefix_length(prompt.text, each.prompt.text) for each in self._ahead if each.prompt.owner == prompt.owner}
        if max(shared.values(), default=0) < LONG_PREFILL_BYTES:
            return {}
        cached = cached_bytes()
        return {each: length - cached for each, length in shared.items() if length - cached >= LONG_PREFILL_BYTES}

    @property
    def text_bytes(self) -> int:
        """The length of all their prompts together."""
        return sum(len(each.text) for each in (*self.waiting, *(sibling.prompt for sibling in self._ahead)))

    def prepared(self, sibling: Sibling) -> None:
        """Record that a request has saved all that it will."""
        sibling.is_preparing = False
        self._wake()

    def leave(self, sibling: Sibling) -> None:
        """Record that a request has left its slot, or got none."""
        self._ahead.remove(sibling)
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
