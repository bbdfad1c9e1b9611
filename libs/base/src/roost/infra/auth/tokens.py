"""Bearer tokens and their revocation. A server stores only each token's hash, with a role and a name.

Each line of the file is `ROLE NAME SHA256 [TENANT]`, and `#` starts a comment. A token has 256 random bits, so one round of a fast hash is
enough. Valid tokens are cached until the file is reloaded, so each is hashed only once.
"""

import asyncio
import hashlib
import secrets
import stat
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.encodings import decoded
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.callers import Caller, parse_bearer_token
from roost.infra.auth.roles import Role
from roost.infra.config_reload import ReloadedFile
from roost.infra.process.startup import CannotStart

PREFIX: Final = "roost-"  # lets secret scanners recognize a leaked token
MAX_TOKENS: Final = 100_000
_FIELDS: Final = (3, 4)
CHECK_EVERY_S: Final = 0.5
GRACE_S: Final = 2.0  # so that a tokens file that is rewritten in place, or deleted and created again, ends no stream


def new_token() -> str:
    """Generate a random 256-bit token."""
    return PREFIX + secrets.token_urlsafe(32)


def line_for(token: str, role: Role, name: str, tenant: str = "") -> str:
    """Return the token's line for the tokens file."""
    return f"{role.value} {name} {_hash(token)} {tenant}".rstrip()


class _File(NamedTuple):
    """The parsed tokens file: each caller by token hash, plus a cache by `authorization` header that saves hashing."""

    by_hash: Mapping[str, Caller]
    by_header: dict[str | bytes, Caller]


_NO_FILE: Final = _File({}, {})


class KnownTokens:
    """Checks bearer tokens against a gateway's API `keys` and the tokens file, which it reloads on change. A reload skips invalid lines."""

    def __init__(self, path: Path | None, *, keys: KeyRing | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        """Read the tokens file. Raises CannotStart."""
        self._file = None if path is None else ReloadedFile(path, "tokens", _read, clock, recover=_recover)
        self._keys = keys

    def caller(self, authorization: str | bytes) -> Caller | None:
        """Return the caller that an `authorization` header identifies, or None. Accepts bytes, to save decoding on each call.

        Raises DatabaseUnavailable for an API key that cannot be checked yet.
        """
        by_hash, by_header = _NO_FILE if self._file is None else self._file.current()
        identity = by_header.get(authorization) or (self._keys.caller(authorization) if self._keys is not None and authorization else None)
        if (
            identity is None
            and authorization
            and by_hash
            and (identity := by_hash.get(_hash(token := parse_bearer_token(authorization)))) is not None
        ):
            canonical = f"Bearer {token}"  # cache only the canonical form, to keep the cache bounded
            by_header[canonical if isinstance(authorization, str) else canonical.encode()] = identity
        return identity


def _hash(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def check_tokens_file(path: Path) -> None:
    """Raise CannotStart, naming the cause, if a server would not start with this file."""
    _read(path)


def _read(path: Path) -> _File:
    try:
        if _is_writable_by_others(path):
            raise CannotStart(f"tokens file {path} may be written by others, who could make themselves operators: chmod 600 {path}")
        text = decoded(path.read_bytes())
    except (OSError, UnicodeDecodeError) as error:
        raise CannotStart(f"tokens file {path} cannot be read: {getattr(error, 'strerror', None) or error}") from error
    callers, errors = _parse(text, path)
    if errors:
        raise errors[0]
    if len(callers) > MAX_TOKENS:
        raise CannotStart(f"tokens file {path} has {len(callers)} tokens; the limit is {MAX_TOKENS}")
    return _File(callers, {})


def _recover(path: Path, previous: _File) -> _File:
    """Return the tokens that stay valid when reloading the tokens file fails. A token that the file no longer lists is never valid.

    Bad lines are skipped. An unreadable file has no tokens. A file that others can write, or an oversized one, can only remove tokens.
    """
    try:
        is_untrusted, content = _is_writable_by_others(path), path.read_bytes()
    except OSError:
        return _File({}, {})
    callers, _ = _parse(decoded(content, "replace"), path)
    if is_untrusted or len(callers) > MAX_TOKENS:
        callers = {digest: caller for digest, caller in callers.items() if previous.by_hash.get(digest) == caller}
    return _File(callers, {})


def _is_writable_by_others(path: Path) -> bool:
    return bool(path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH))


def _parse(text: str, path: Path) -> tuple[dict[str, Caller], list[CannotStart]]:
    """Return the callers of the valid lines by token hash, and an error for each bad line."""
    callers: dict[str, Caller] = {}
    errors: list[CannotStart] = []
    for number, line in enumerate(text.splitlines(), 1):
        if fields := line.partition("#")[0].split():
            try:
                caller = _caller(fields, f"{path}:{number}")
            except CannotStart as error:
                errors.append(error)
            else:
                callers[fields[2].lower()] = caller
    return callers, errors


def _caller(fields: list[str], where: str) -> Caller:
    if len(fields) not in _FIELDS or len(fields[2]) != hashlib.sha256().digest_size * 2:
        raise CannotStart(f"{where}: must be ROLE NAME SHA256 [TENANT], as `roost token` prints it")
    try:
        return Caller(Role(fields[0]), fields[1], tenant="".join(fields[3:]), credential=fields[2].lower())
    except ValueError as error:
        raise CannotStart(f"{where}: {fields[0]!r} is not one of {', '.join(role.value for role in Role)}") from error


class TokenRevoked(Exception):
    """The bearer token that opened a stream was removed from the tokens file, or now has another role, name or tenant."""


@dataclass(slots=True)
class _OpenStream:
    authorization: str | bytes
    caller: Caller
    invalid_since: float | None = None


class RevocationWatcher:
    """Ends open gRPC streams whose bearer token was revoked. One timer checks all streams of a server."""

    def __init__(self, tokens: KnownTokens) -> None:
        self._tokens = tokens
        self._streams: dict[asyncio.Timeout, _OpenStream] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def run(self, authorization: str | bytes, caller: Caller, handler: Callable[[], Awaitable[object]]) -> object:
        """Run a stream's handler. Cancel it and raise TokenRevoked if its bearer token stops identifying `caller` for GRACE_S seconds."""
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
