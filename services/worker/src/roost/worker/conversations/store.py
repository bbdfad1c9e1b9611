"""The saved conversations of a worker, under a byte budget with LRU and an expiry.

A saved KV cache reveals its conversation. Each is therefore a file without a name, which no other user can open and which goes when the
worker's process does. It has a name only while a server writes or reads it, in a folder that only this user can enter.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import tempfile
import time
import weakref
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from roost.service.telemetry.logs import get_logger
from roost.worker.conversations.matching import MIN_TOKENS, Conversation, Owner
from roost.worker.engines.byte_chunks import CHUNK_BYTES

EXPIRY_S: Final = 6 * 3600.0  # since a conversation's last use: it outlasts a long break, but not the night
MAX_SAVED: Final = 256  # each holds a file descriptor
FREE_BYTES: Final = 2_000_000_000  # left free on the disk, for downloads and logs
TEMPORARY_BYTES: Final = 512_000_000  # the budget if the models folder is read-only, because the temporary folder may be in RAM
MAX_USELESS_RESTORES: Final = 3  # in a row, before a model's conversations are no longer saved
STALE_S: Final = 60.0  # a younger folder without a lock may be one that another worker has just made
_PREFIX: Final = ".slots-"

log = get_logger()


@dataclass(eq=False, slots=True)
class SavedConversation:
    """One saved KV cache. `checksum` resolves once it has been written, to None if that failed. `token_s` is its model's prefill time."""

    conversation: Conversation
    token_s: float
    used_at: float
    checksum: asyncio.Future[int | None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    file: int = -1
    size_bytes: int = 0


class LiveSlots(Protocol):
    """The slots of a running server."""

    async def save_idle(self, wanted: Callable[[Conversation], bool] = ...) -> None:
        """Save the `wanted` conversations in idle slots, where that pays."""


class SlotFolder:
    """A private folder through which one server's KV caches pass. It stays locked, so that a crashed worker's can be told apart."""

    def __init__(self, parent: Path) -> None:
        """Create the folder, and remove those that crashed workers left. Raises OSError."""
        parent.mkdir(parents=True, exist_ok=True)
        for other in parent.glob(f"{_PREFIX}*"):
            with suppress(OSError):
                if time.time() - other.stat().st_mtime > STALE_S:
                    _remove_folder(other, _locked(other))
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent)).absolute()
        self.close = weakref.finalize(self, _remove_folder, self.path, _locked(self.path))


def _locked(folder: Path) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise
    except OSError:  # NFS locks no folders; another worker then cannot take this one for stale either
        if time.time() - folder.stat().st_mtime > STALE_S:
            os.close(descriptor)
            raise
    return descriptor


def _remove_folder(folder: Path, lock: int) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    os.close(lock)


async def _no_peers(_peer: str, _wanted: Conversation) -> None:
    pass


class ConversationStore:
    """Holds up to `budget_bytes` of KV caches on the disk of `folder`. With 0 it saves nothing, and only provides slot folders.

    - `on_saving` receives a model's KV bytes per token while its conversations are saved, and 0 once they no longer are.
    - `fetch` copies a conversation from another worker into this store, if it has one that shares over `Conversation.tokens` tokens.
    - `on_event` is told what happens to a conversation, for metrics.
    """

    def __init__(self, folder: Path | None = None, budget_bytes: int = 0, clock: Callable[[], float] = time.monotonic) -> None:
        self.folder = folder or Path(tempfile.gettempdir())
        self.budget_bytes = budget_bytes
        self.on_saving: Callable[[str, int], None] = lambda _model, _token_bytes: None
        self.fetch: Callable[[str, Conversation], Awaitable[None]] = _no_peers
        self.on_event: Callable[[str], None] = lambda _: None
        self.servers: set[LiveSlots] = set()
        self.size_bytes = 0
        self.bytes_per_s = 1e9  # of a save; measured
        self._clock = clock
        self._saved: dict[SavedConversation, None] = {}  # least recently used first
        self._useless: Counter[tuple[str, str]] = Counter()  # by model and fingerprint

    def __iter__(self) -> Iterator[SavedConversation]:
        """Yield the conversations, most recently used first."""
        return iter(list(reversed(self._saved)))

    def new_folder(self) -> SlotFolder:
        """Create the folder for one server's slot files. Raises OSError."""
        try:
            return SlotFolder(self.folder)
        except OSError:
            self.folder, self.budget_bytes = Path(tempfile.gettempdir()), min(self.budget_bytes, TEMPORARY_BYTES)
            return SlotFolder(self.folder)

    def saves(self, owner: Owner) -> bool:
        """Return whether this model's conversations are saved."""
        return self.budget_bytes > 0 and self._useless[owner[:2]] < MAX_USELESS_RESTORES

    def has_space(self, size_bytes: int) -> bool:
        """Return whether a KV cache of this size fits the budget and the disk, if older ones are evicted."""
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            return size_bytes <= min(self.budget_bytes, shutil.disk_usage(self.folder).free - FREE_BYTES + self.size_bytes)
        except OSError:
            return False

    def best(self, owner: Owner, text: bytes) -> tuple[SavedConversation | None, int]:
        """Return the conversation that shares the most tokens with a request, and their number. It may still be being written."""
        best, most = None, 0
        for saved in self._saved:
            if saved.conversation.tokens >= most and (tokens := saved.conversation.shared_tokens(owner, text)) >= max(1, most):
                best, most = saved, tokens
        return best, most

    def begin(self, conversation: Conversation, token_s: float, size_bytes: int) -> SavedConversation:
        """Announce a conversation of about `size_bytes`, and make space for it. Follow with `finish` or `drop`."""
        with suppress(OSError):
            self._evict(min(self.budget_bytes, shutil.disk_usage(self.folder).free - FREE_BYTES + self.size_bytes) - size_bytes)
        saved = SavedConversation(conversation, token_s, self._clock())
        self._saved[saved] = None
        return saved

    def finish(self, saved: SavedConversation, file: int) -> None:
        """Take over the descriptor of a complete file without a name. Earlier turns of the same conversation are dropped."""
        size_bytes, new = os.fstat(file).st_size, saved.conversation
        if saved not in self._saved or size_bytes > self.budget_bytes:
            os.close(file)
            self.drop(saved)
            return
        for other in self:
            old = other.conversation
            if other.file >= 0 and old.owner == new.owner and old.tokens - old.shared_tokens(new.owner, new.text) < MIN_TOKENS:
                self.drop(other)
        self._evict(self.budget_bytes - size_bytes)
        saved.file, saved.size_bytes = file, size_bytes
        self.size_bytes += size_bytes

        def set_checksum(done: asyncio.Future[int | None]) -> None:
            if not saved.checksum.done():
                saved.checksum.set_result(None if done.cancelled() else done.result())

        asyncio.get_running_loop().run_in_executor(None, _copy, os.dup(file), -1).add_done_callback(set_checksum)

    async def write_to(self, saved: SavedConversation, path: Path) -> bool:
        """Copy a conversation to a new file for a server to read. Return False, and drop it if it is damaged, unless the copy is right."""
        checksum = await asyncio.shield(saved.checksum)
        if checksum is None or saved.file < 0:
            return False
        self.touch(saved)
        try:
            target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        except OSError:
            return False
        copied = await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, _copy, os.dup(saved.file), target))
        if copied is not None and copied != checksum:
            log.warning("conversation_damaged", model=saved.conversation.owner.model, size_bytes=saved.size_bytes)
            self.drop(saved)
        return copied == checksum

    def touch(self, saved: SavedConversation) -> None:
        """Mark a conversation as just used."""
        if saved in self._saved:
            saved.used_at = self._clock()
            self._saved[saved] = self._saved.pop(saved)

    def record_reuse(self, owner: Owner, *, is_reused: bool) -> None:
        """Record whether the server reused a restored conversation. Where it keeps failing to, stop saving."""
        key = owner[:2]
        if is_reused or not self.saves(owner):
            self._useless[key] *= not is_reused
            return
        self.on_event("not_reused")
        self._useless[key] += 1
        if not self.saves(owner):
            why = "its server reuses nothing of a restored conversation, as with hybrid and sliding-window models"
            log.warning("conversations_not_saved", model=owner.model, why=why)
            self.on_saving(owner.model, 0)
            for saved in self:
                if saved.conversation.owner[:2] == key:
                    self.drop(saved)

    def drop(self, saved: SavedConversation) -> None:
        """Delete a conversation. Idempotent."""
        self._saved.pop(saved, None)
        if saved.file >= 0:
            os.close(saved.file)
            saved.file, self.size_bytes = -1, self.size_bytes - saved.size_bytes
        if not saved.checksum.done():
            saved.checksum.set_result(None)

    def expire(self) -> None:
        """Delete the conversations that have been unused for EXPIRY_S. Call this periodically."""
        while self._saved and self._clock() - (oldest := next(iter(self._saved))).used_at > EXPIRY_S:
            self.drop(oldest)

    def _evict(self, to_bytes: int) -> None:
        for saved in list(self._saved):
            if saved.file >= 0 and (self.size_bytes > to_bytes or len(self._saved) > MAX_SAVED):
                self.on_event("evicted")
                self.drop(saved)

    def close(self) -> None:
        """Delete all conversations, and save no more."""
        self.budget_bytes = 0
        for saved in self:
            self.drop(saved)


def _copy(source: int, target: int) -> int | None:
    """Return a file's CRC-32, or None on an IO error. Copy it to `target` unless that is -1. Closes both. Blocking."""
    checksum = at = 0
    try:
        while block := os.pread(source, CHUNK_BYTES, at):
            if target >= 0 and os.write(target, block) != len(block):
                return None
            checksum, at = zlib.crc32(block, checksum), at + len(block)
    except OSError:
        return None
    finally:
        for descriptor in (source, target) if target >= 0 else (source,):
            with suppress(OSError):
                os.close(descriptor)
    return checksum
