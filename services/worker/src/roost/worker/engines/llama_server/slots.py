"""The slots of llama.cpp's server: which text is in which, and what was read of it, taken out of one server and put into another.

The server would choose a slot itself, and by the same rule, but does not say which until a text is over.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
from collections.abc import Mapping
from typing import Final

import httpx

from roost.service.telemetry.logs import get_logger
from roost.worker.engines.byte_chunks import PIECE_BYTES, Pieces

log = get_logger()

ALIKE: Final = 0.1  # of a text, from which on it is worth more to have it read already than to keep what was not used for longest
REMEMBERED: Final = 1024 * 1024  # characters of a text: two that began alike so far go on alike

FOLDER: Final = "/proc/self/fd/"  # where a server has the files that it was started with
MFD_CLOEXEC: Final = 1  # memfd.h


class ServerSlots:
    """State: the free ones, that which was not used for longest first, each with the text that it read last."""

    def __init__(self, count: int) -> None:
        self._free = dict.fromkeys(range(count), "")

    def take(self, text: str) -> int:
        """The one that has read the most of the text, or else the one that was not used for longest; -1 where none is free."""
        if not self._free:
            return -1
        slot = max(self._free, key=lambda free: common(text, self._free[free]))
        if common(text, self._free[slot]) < ALIKE * len(text):
            slot = next(iter(self._free))
        del self._free[slot]
        return slot

    def give_back(self, slot: int, text: str) -> None:
        """It has read this."""
        if slot >= 0:
            self._free[slot] = text[:REMEMBERED]

    def __repr__(self) -> str:
        return f"<ServerSlots {len(self._free)} free>"


def common(one: str, other: str) -> int:
    """How many characters two texts have in common at their beginnings."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _file_in_memory(name: str) -> int:
    """Its descriptor. From the C library: Pythons that are built to run on old systems, as conda's are, have no `os.memfd_create`."""
    file: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), MFD_CLOEXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file


class SlotMemory:
    """What a server on this machine has read of its texts: a `Seats`. State: which slots are free, and a file for each.

    The files are in memory and have no name: this process and the server have them (`files`), and they are gone with both, however those
    end. None where the system has no such files, and what was read stays where it is. Raises OSError.
    """

    def __init__(self, slots: int) -> None:
        self.slots = ServerSlots(slots)
        self.files = tuple(_file_in_memory(f"slot {slot}") for slot in range(slots)) if sys.platform == "linux" else ()
        self.token_bytes = 0
        self._client: httpx.AsyncClient | None = None
        self._url = ""

    def reach(self, client: httpx.AsyncClient, root_url: str, token_bytes: int) -> None:
        """The server listens now. It has so many bytes for each token."""
        self._client, self._url, self.token_bytes = client, f"{root_url}/slots", token_bytes

    @property
    def can_be_left(self) -> bool:
        """See `Seats.can_be_left`."""
        return bool(self.files)

    def take(self, text: str) -> Slot:
        """See `Seats.take`."""
        return Slot(self, self.slots.take(text), text)

    async def ask(self, slot: int, action: str) -> bool:
        """Whether the server did it, with the slot's file. It waits for the end of what runs there. Raises httpx.HTTPError."""
        assert self._client is not None  # noqa: S101  # nobody takes a seat in a server that does not listen yet
        answer = await self._client.post(f"{self._url}/{slot}?action={action}", json={"filename": str(self.files[slot])})
        return answer.is_success

    def close(self) -> None:
        """Nobody has a seat any more. Idempotent."""
        files, self.files = self.files, ()
        for file in files:
            os.close(file)

    def __repr__(self) -> str:
        return f"<SlotMemory {self.slots!r}>"


class Slot:
    """A `Seat`: slot `number`, or whichever the server finds where that is -1."""

    def __init__(self, memory: SlotMemory, number: int, text: str) -> None:
        self._memory = memory
        self._number = number
        self._text = text

    @property
    def asked(self) -> Mapping[str, object]:
        """See `Seat.asked`."""
        return {"id_slot": self._number}

    async def put_in(self, state: Pieces) -> bool:
        """See `Seat.put_in`."""
        if self._number < 0 or not self._memory.can_be_left:
            return False
        at = 0
        try:
            for piece in state:
                at += os.pwrite(self._memory.files[self._number], piece, at)
                await asyncio.sleep(0)  # others have their turn
            return await self._memory.ask(self._number, "restore")
        except OSError as error:  # no room for it: the text is read again
            log.warning("state_not_put_in", slot=self._number, written_bytes=at, error=str(error))
            return False
        finally:
            self._empty()

    async def taken_out(self, tokens: int, most_bytes: int) -> Pieces:
        """See `Seat.taken_out`."""
        if self._number < 0 or tokens * self._memory.token_bytes > most_bytes:
            return ()
        try:
            if not await self._memory.ask(self._number, "save"):
                return ()
            size = os.fstat(self._memory.files[self._number]).st_size
            return await self._content(size) if size <= most_bytes else ()
        finally:
            self._empty()

    async def _content(self, size: int) -> Pieces:
        pieces = []
        for at in range(0, size, PIECE_BYTES):
            pieces.append(os.pread(self._memory.files[self._number], PIECE_BYTES, at))
            await asyncio.sleep(0)  # others have their turn
        return tuple(pieces)

    def _empty(self) -> None:
        if self._memory.files:
            os.ftruncate(self._memory.files[self._number], 0)

    def give_back(self) -> None:
        """See `Seat.give_back`."""
        self._memory.slots.give_back(self._number, self._text)

    def __repr__(self) -> str:
        return f"<Slot {self._number}>"
