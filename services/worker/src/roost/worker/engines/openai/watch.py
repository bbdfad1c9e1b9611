"""Whether a model server lives, by what is heard of it while it owes answers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import httpx

from roost.worker.engines.openai.client import answer_to
from roost.worker.engines.openai.wire import Server
from roost.worker.timeouts import scaled_timeout

PROBES: Final = 2  # in a row without any answer, and the server is gone: one may be lost to a stall
LOOKS: Final = 10  # at a server, in the time that a listing of its models may take


class ServerWatch:
    """State: how many answers the server owes and is giving, when it was heard last, and why it is lost, once it is."""

    def __init__(self, server: Server, client: httpx.AsyncClient) -> None:
        self._server = server
        self._client = client
        self._now = asyncio.get_running_loop().time
        self._owed = 0
        self._answering = 0
        self._heard_at = 0.0  # whatever it was
        self.word_at = 0.0  # of an answer; not to be written
        self._lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    @property
    def is_answering(self) -> bool:
        """Whether an answer has begun that is not over."""
        return self._answering > 0

    @property
    def why_lost(self) -> str:
        """Empty while it is not."""
        return self._lost.result() if self._lost.done() else ""

    @contextlib.contextmanager
    def owing(self) -> Iterator[None]:
        """The server owes one more answer meanwhile."""
        if not self._owed:  # its silence begins now
            self._heard_at = self._now()
        self._owed += 1
        try:
            yield
        finally:
            self._owed -= 1

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """It gives one more meanwhile."""
        self._answering += 1
        try:
            yield
        finally:
            self._answering -= 1

    def hear(self) -> None:
        """Something came from the server, now."""
        self._heard_at = self._now()

    def speaks(self) -> None:
        """It was of an answer."""
        self._heard_at = self.word_at = self._now()

    def lose(self, why: str) -> None:
        """It is gone. The first reason counts."""
        if not self._lost.done():
            self._lost.set_result(why)

    async def wait_lost(self, meanwhile: Callable[[], None]) -> str:
        """Why it is lost, once it is. While an answer is owed and nothing comes, it is asked whether it lives; `meanwhile` at each look."""
        pause_s = self._server.check_timeout_s / LOOKS
        unanswered = 0
        while not self._lost.done():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    return await asyncio.shield(self._lost)
            meanwhile()
            unanswered = unanswered + 1 if self._is_silent(pause_s) and not await self._lives(2 * pause_s) else 0
            if unanswered >= PROBES:
                silent_s = self._now() - self._heard_at
                self.lose(f"{self._server} takes requests and has answered nothing for {silent_s:.0f} s")
        return self._lost.result()

    def _is_silent(self, for_s: float) -> bool:
        return self._owed > 0 and self._now() - self._heard_at >= for_s

    async def _lives(self, within_s: float) -> bool:
        """Whether the server answers anything at all."""
        try:
            async with (
                scaled_timeout(within_s),
                answer_to(self._client, self._client.build_request("GET", f"{self._server.base_url}/models")),
            ):
                return True
        except (TimeoutError, httpx.HTTPError):
            return False

    def __repr__(self) -> str:
        return f"<ServerWatch over {self._server}{': lost' if self._lost.done() else ''}>"
