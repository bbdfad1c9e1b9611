"""End open gRPC streams whose token was revoked. A token is otherwise checked only when a call starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from roost.service.auth.callers import Caller
from roost.service.auth.tokens import KnownTokens

CHECK_EVERY_S: Final = 0.5
GRACE_S: Final = 2.0  # so that a tokens file that is rewritten in place, or deleted and created again, ends no stream


class TokenRevoked(Exception):
    """The stream's token was removed, or now has another role, name or tenant."""


@dataclass(slots=True)
class _OpenStream:
    authorization: str | bytes
    caller: Caller
    invalid_since: float | None = None


class RevocationWatcher:
    """Checks the tokens of all open streams of one server with a single timer, which runs only while there are streams."""

    def __init__(self, tokens: KnownTokens) -> None:
        self._tokens = tokens
        self._streams: dict[asyncio.Timeout, _OpenStream] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def run(self, authorization: str | bytes, caller: Caller, handler: Callable[[], Awaitable[object]]) -> object:
        """Run a stream's handler. Cancel it and raise TokenRevoked once `authorization` has not identified `caller` for GRACE_S."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._streams[scope] = _OpenStream(authorization, caller)
                self._schedule_check()
                return await handler()
        except TimeoutError:
            if scope.expired():
                raise TokenRevoked from None
            raise
        finally:
            self._streams.pop(scope, None)

    def _schedule_check(self) -> None:
        if self._streams and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_EVERY_S, self._check)

    def _check(self) -> None:
        self._timer = None
        self._schedule_check()
        now = asyncio.get_running_loop().time()
        for scope, stream in self._streams.items():
            if self._tokens.caller(stream.authorization) == stream.caller:
                stream.invalid_since = None
            elif stream.invalid_since is None:
                stream.invalid_since = now
            elif now - stream.invalid_since >= GRACE_S and not scope.expired():
                scope.reschedule(now)
