"""A request that a server has, and what it has said of it so far.

It is read ahead by a task of its own, so that whoever listens can do something else while nothing comes, and so that it can outlive
the one who asked: who comes back for it goes on where it is, and a server that is only slow does nothing twice.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, Generic, TypeVar

from roost.worker.engines.openai.ttft_limit import LONGER, STOOD_STILL, TtftLimit

AHEAD: Final = 64  # things said that nobody has heard yet, before the server has to wait

KEPT_S: Final = 10.0  # an answer that nobody has come back for

T = TypeVar("T")


class ServerCall(Generic[T]):
    """State: what was said and not heard yet, and how often its silence was told.

    `characters` of the prompt are read before the first word. `is_whole`: it says all at once, or what nobody else could go on with.
    """

    def __init__(self, characters: int, now: float, *, is_whole: bool = False) -> None:
        self._characters = characters
        self._is_whole = is_whole
        self._said: asyncio.Queue[T | None] = asyncio.Queue(AHEAD)
        self._task: asyncio.Task[None] | None = None
        self._began_at = now
        self._first_word_s: float | None = None
        self._silences = 0

    def begin(self, read: Callable[[Callable[[T], Awaitable[None]]], Awaitable[None]]) -> None:
        """`read` is given what to tell each thing to; what it raises is raised by `next`."""

        async def run() -> None:
            await read(self._said.put)

        self._task = asyncio.create_task(run(), name="read a server's answer")
        self._task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # nobody may be left to hear it
        if not self._said.full():  # else `next` sees it when all is heard
            self._said.put_nowait(None)

    async def next(self, longest_s: float = math.inf) -> T | None:
        """The next thing said, None once there is no more. Raises TimeoutError, after which it can be asked again."""
        task = self._task
        assert task is not None  # noqa: S101  # it was begun
        if not self._said.empty():
            said = self._said.get_nowait()
        elif task.done():
            said = None
        else:
            async with asyncio.timeout(None if longest_s == math.inf else longest_s):
                said = await self._said.get()
        if said is None:
            task.result()
        return said

    def silent_at(self, first_words: TtftLimit, heard_at: float, *, is_suspected: bool) -> float:
        """When its silence is next worth a word, if its server has said nothing to anybody since `heard_at`."""
        if self._first_word_s is None:
            longest_s = first_words.until_first_word_s(self._characters, is_suspected=is_suspected and not self._silences)
        elif self._is_whole:
            return math.inf
        else:
            longest_s = first_words.between_words_s(self._first_word_s)
        return max(self._began_at, heard_at) + longest_s * float(LONGER**self._silences)

    def was_silent(self) -> None:
        """It was told."""
        self._silences += 1

    def first_word(self, first_words: TtftLimit, now: float) -> None:
        """Something of the answer has come; the first time it is learned from, and less where it came so late that others were asked."""
        if self._first_word_s is None:
            self._first_word_s = (now - self._began_at) * (STOOD_STILL if self._silences else 1.0)
            first_words.first_word(self._characters, self._first_word_s)

    @property
    def is_unanswered(self) -> bool:
        """Whether the server still owes the first word."""
        return self._first_word_s is None and self._said.empty() and self._task is not None and not self._task.done()

    async def finish(self, longest_s: float) -> None:
        """Lets it end by itself, for so long."""
        if self._task is not None:
            await asyncio.wait({self._task}, timeout=longest_s)

    async def end(self) -> None:
        """The server has the connection's end. Idempotent."""
        if self._task is not None and not self._task.done():
            self._task.cancel()
            await asyncio.wait({self._task})

    def __repr__(self) -> str:
        return f"<ServerCall {self._said.qsize()} unheard, silent {self._silences} times>"


class LeftCalls(Generic[T]):
    """State: calls whose askers have gone to look for another worker, by what was asked. Of more than `most` the oldest ends."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._left: dict[Hashable, tuple[T, ServerCall[Any], float]] = {}
        self._ending: set[asyncio.Task[None]] = set()

    @property
    def are_unanswered(self) -> bool:
        """Whether the server owes one of them its first word."""
        return any(call.is_unanswered for _, call, _ in self._left.values())

    def put(self, asked: Hashable, run: T, call: ServerCall[Any], now: float) -> None:
        """`run` is given to who comes back for it."""
        if (same := self._left.pop(asked, None)) is not None:
            self._end(same[1])
        elif len(self._left) >= self._most:
            self._end(self._left.pop(next(iter(self._left)))[1])
        self._left[asked] = run, call, now

    def take(self, asked: Hashable) -> T | None:
        """What is under way for it, if anything is."""
        left = self._left.pop(asked, None) if self._left else None
        return None if left is None else left[0]

    def tidy(self, now: float) -> None:
        """Ends those that were answered, and that nobody has come back for."""
        for asked, (_, call, left_at) in list(self._left.items()):
            if not call.is_unanswered and now - left_at >= KEPT_S:
                del self._left[asked]
                self._end(call)

    def _end(self, call: ServerCall[Any]) -> None:
        ending = asyncio.create_task(call.end(), name="end what was left")
        self._ending.add(ending)
        ending.add_done_callback(self._ending.discard)

    async def close(self) -> None:
        """Ends all of them."""
        for _, call, _ in self._left.values():
            self._end(call)
        self._left.clear()
        if self._ending:
            await asyncio.wait(self._ending)

    def __repr__(self) -> str:
        return f"<LeftCalls {len(self._left)}/{self._most}>"
