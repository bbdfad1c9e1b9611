"""Where a server has what it reads of a text, as far as whoever asks it can tell."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

from roost.worker.engines.byte_chunks import ByteChunks


class SlotLease(Protocol):
    """Of one text, from before it is asked for until the server has ended it."""

    @property
    def asked(self) -> Mapping[str, object]:
        """What is said of it with the request."""

    async def put_in(self, state: ByteChunks) -> bool:
        """Whether the server could read what was taken out of another one. Raises httpx.HTTPError."""

    async def taken_out(self, tokens: int, most_bytes: int) -> ByteChunks:
        """What is there after so many tokens; nothing where that is more than `most_bytes`, or cannot be had. Raises httpx.HTTPError."""

    def give_back(self) -> None:
        """The next text can have it."""


class SlotPool(Protocol):
    """Of a server's texts."""

    @property
    def can_be_left(self) -> bool:
        """Whether what was read can be had at all."""

    def take(self, text: str) -> SlotLease:
        """One that suits the text."""


class NoSlots:
    """The `SlotPool`, and each `SlotLease`, of a server that tells nothing of them."""

    asked: Final[Mapping[str, object]] = {}
    can_be_left: Final = False

    async def put_in(self, state: ByteChunks) -> bool:  # noqa: ARG002
        """See `SlotLease.put_in`."""
        return False

    async def taken_out(self, tokens: int, most_bytes: int) -> ByteChunks:  # noqa: ARG002
        """See `SlotLease.taken_out`."""
        return ()

    def give_back(self) -> None:
        """See `SlotLease.give_back`."""

    def take(self, text: str) -> SlotLease:  # noqa: ARG002
        """See `SlotPool.take`."""
        return self


NO_SEATS: Final = NoSlots()
