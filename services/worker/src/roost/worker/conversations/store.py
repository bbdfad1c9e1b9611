"""The saved conversations of a worker, under a byte budget with LRU and an expiry.

A saved KV cache reveals its conversation. Each is therefore a file without a name, which no other user can open and which goes when the
worker's process does. It has a name only while a server writes or reads it, in a folder that only this user can enter.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.prefix import MIN_SAVED_TOKENS, SAVED_FOR_S
from roost.service.telemetry.logs import get_logger
from roost.worker.byte_chunks import CHUNK_BYTES
from roost.worker.conversations.files import SlotFolder, close_later, wait_closed
from roost.worker.conversations.matching import Conversation, Owner

UNLOAD_SAVE_S: Final = 20.0  # the longest that saving may delay an unload; the worker allows a close 30 s
MAX_SAVED: Final = 256  # each holds a file descriptor
FREE_BYTES: Final = 2_000_000_000  # left free on the disk, for downloads and logs
TEMPORARY_BYTES: Final = 512_000_000  # the budget if the models folder is read-only, because the temporary folder may be in RAM
MAX_USELESS_RESTORES: Final = 3  # in a row, before a model's conversations are no longer saved
COPY_SHARE: Final = 0.5  # of the prefill that a copy saves; the server then needs time to read the file
MIN_COPY_S: Final = 1.0  # a copy may always take this long, since a shorter delay says nothing about the disk or the network
UNMEASURED_TOKEN_S: Final = 0.01  # of a prefill

log = get_logger()


@dataclass(eq=False, slots=True)
class SavedConversation:
    """One saved KV cache. `checksum` resolves once it has been written, to None if that failed. `token_s` is its model's prefill time.

    Until it has a `file`, `size_bytes` is the space that is reserved for it.
    """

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


def copy_limit_s(tokens: int, token_s: float) -> float:
    """Return how long a request may wait for a copy that saves the prefill of `tokens`. `token_s` is 0.0 if it has not been measured."""
    return max(MIN_COPY_S, COPY_SHARE * tokens * (token_s or UNMEASURED_TOKEN_S))


class ConversationStore:
    """Holds up to `budget_bytes` of KV caches on the disk of `folder`. With 0 it saves nothing, and only provides slot folders.

    The budget also covers the files that are being written: saves, and the copy that a server reads in a restore.

    - `on_saving` receives a model's KV bytes per token while its conversations are saved, and 0 once they no longer are.
    - `fetch` copies a conversation from another worker into this store, if it has one that shares over `Conversation.tokens` tokens.
      It is given the prefill time per token, or 0.0.
    - `on_event` is told what happens to a conversation, for metrics.
    """

    def __init__(
        self,
        folder: Path,
        budget_bytes: int,
        on_saving: Callable[[str, int], None],
        fetch: Callable[[str, Conversation, float], Awaitable[None]],
        on_event: Callable[[str], None],
    ) -> None:
        self.folder, self.budget_bytes = folder, budget_bytes
        self.on_saving, self.fetch, self.on_event = on_saving, fetch, on_event
        self.servers: set[LiveSlots] = set()
        self.size_bytes = 0  # of the complete files
        self.reserved_bytes = 0  # for those that are being written
        self.bytes_per_s = 1e9  # of a save; measured
        self._saved: dict[SavedConversation, None] = {}  # least recently used first
        self._closing: dict[Future[None], int] = {}  # the sizes of the dropped files that may still be on the disk
        self._useless: Counter[tuple[str, str]] = Counter()  # by model and fingerprint
        self._proven: set[tuple[str, str]] = set()  # those whose server has reused a restored conversation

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
        """Return whether a KV cache of this size can be saved and later restored, if older ones are evicted."""
        return size_bytes + max(size_bytes, self.reserved_bytes) <= self._capacity()

    def _capacity(self) -> int:
        """Return the most bytes that the files may take: the budget, or less on a full disk."""
        self._closing = {closed: size for closed, size in self._closing.items() if not closed.done()}
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            free_bytes = shutil.disk_usage(self.folder).free + sum(self._closing.values())
        except OSError:
            return 0
        return min(self.budget_bytes, free_bytes - FREE_BYTES + self.size_bytes)

    def _reserve(self, size_bytes: int, kept: SavedConversation | None = None) -> None:
        self.reserved_bytes += size_bytes
        self._evict(self._capacity() - self.reserved_bytes, kept)

    def best(self, owner: Owner, text: bytes) -> tuple[SavedConversation | None, int]:
        """Return the conversation that shares the most tokens with a request, and their number. It may still be being written."""
        best, most = None, 0
        for saved in self._saved:
            if saved.conversation.tokens >= most and (tokens := saved.conversation.shared_tokens(owner, text)) >= max(1, most):
                best, most = saved, tokens
        return best, most

    def open_latest(self, model: str, count: int) -> list[int]:
        """Return new descriptors for the files of a model's last `count` conversations. The caller closes them."""
        latest = [saved for saved in self if saved.file >= 0 and saved.conversation.owner.model == model]
        return [os.dup(saved.file) for saved in latest[:count]]

    def begin(self, conversation: Conversation, token_s: float, size_bytes: int) -> SavedConversation:
        """Announce a conversation, and reserve `size_bytes` for it. Write it after `wait_closed`, and follow with `finish` or `drop`."""
        self._reserve(size_bytes)
        saved = SavedConversation(conversation, token_s, time.monotonic(), size_bytes=size_bytes)
        self._saved[saved] = None
        return saved

    def finish(self, saved: SavedConversation, file: int) -> None:
        """Take over the descriptor of a complete file without a name. Earlier turns of the same conversation are dropped."""
        size_bytes, new = os.fstat(file).st_size, saved.conversation
        if saved not in self._saved or 2 * size_bytes > self.budget_bytes:
            close_later(file)
            self.drop(saved)
            return
        for other in self:
            old = other.conversation
            if other.file >= 0 and old.owner == new.owner and old.tokens - old.shared_tokens(new.owner, new.text) < MIN_SAVED_TOKENS:
                self.drop(other)
        self.reserved_bytes -= saved.size_bytes
        self._evict(self.budget_bytes - self.reserved_bytes - size_bytes)
        saved.file, saved.size_bytes = file, size_bytes
        self.size_bytes += size_bytes

        def set_checksum(done: asyncio.Future[int | None]) -> None:
            if not saved.checksum.done():
                saved.checksum.set_result(None if done.cancelled() else done.result())

        asyncio.get_running_loop().run_in_executor(None, _copy, os.dup(file), -1).add_done_callback(set_checksum)

    @contextmanager
    def space_for_copy(self, saved: SavedConversation) -> Iterator[bool]:
        """Reserve the space for a copy of a complete conversation during the block. Yield whether there is any."""
        size_bytes = saved.size_bytes
        if saved.file < 0 or 2 * size_bytes + self.reserved_bytes > self._capacity():
            yield False
            return
        self._reserve(size_bytes, kept=saved)
        try:
            yield True
        finally:
            self.reserved_bytes -= size_bytes

    async def write_to(self, saved: SavedConversation, path: Path) -> bool:
        """Copy a conversation to a new file for a server to read. Return False, and drop it if it is damaged, unless the copy is right.

        After a cancellation, the copying ends once the file has been removed.
        """
        checksum = await asyncio.shield(saved.checksum)
        await wait_closed()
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
            saved.used_at = time.monotonic()
            self._saved[saved] = self._saved.pop(saved)

    def record_reuse(self, owner: Owner, *, is_reused: bool) -> None:
        """Record whether the server reused a restored conversation. If it never has and keeps failing to, stop saving.

        On a server that can reuse one, a miss is the request's doing, such as other arguments for the chat template.
        """
        if not self.saves(owner):
            return
        if is_reused:
            self._proven.add(owner[:2])
            return
        self.on_event("not_reused")
        if owner[:2] not in self._proven:
            self._useless[owner[:2]] += 1
        if not self.saves(owner):
            self.stop_saving(owner, "its server reuses nothing of a restored conversation, as with hybrid and sliding-window models")

    def stop_saving(self, owner: Owner, why: str) -> None:
        """Delete the conversations of this model and fingerprint, and save no more of them."""
        self._useless[owner[:2]] = MAX_USELESS_RESTORES
        log.warning("conversations_not_saved", model=owner.model, why=why)
        self.on_saving(owner.model, 0)
        for saved in self:
            if saved.conversation.owner[:2] == owner[:2]:
                self.drop(saved)

    def drop(self, saved: SavedConversation) -> None:
        """Delete a conversation. Idempotent."""
        if saved.file >= 0:
            self._closing[close_later(saved.file)] = saved.size_bytes
            saved.file, self.size_bytes = -1, self.size_bytes - saved.size_bytes
        elif saved in self._saved:
            self.reserved_bytes -= saved.size_bytes
        self._saved.pop(saved, None)
        if not saved.checksum.done():
            saved.checksum.set_result(None)

    def expire(self) -> None:
        """Delete the conversations that have been unused for SAVED_FOR_S. Call this periodically."""
        while self._saved and time.monotonic() - (oldest := next(iter(self._saved))).used_at > SAVED_FOR_S:
            self.drop(oldest)

    def _evict(self, to_bytes: int, kept: SavedConversation | None = None) -> None:
        for saved in list(self._saved):
            if saved.file >= 0 and saved is not kept and (self.size_bytes > to_bytes or len(self._saved) > MAX_SAVED):
                self.on_event("evicted")
                self.drop(saved)

    def close(self) -> None:
        """Delete all conversations, and save no more."""
        self.budget_bytes = 0
        for saved in self:
            self.drop(saved)


def disabled_store() -> ConversationStore:
    """Return a store that saves nothing, for an engine that runs outside a worker."""
    return ConversationStore(Path(tempfile.gettempdir()), 0, lambda *_: None, lambda *_: asyncio.sleep(0), lambda _: None)


def _copy(source: int, target: int) -> int | None:
    """Return a file's CRC-32, or None on an IO error. Copy it to `target` unless that is -1. Closes both. Blocking."""
    checksum = at = 0
    try:
        while block := os.pread(source, CHUNK_BYTES, at):
            if target >= 0 and (os.write(target, block) != len(block) or not os.fstat(target).st_nlink):
                return None
            checksum, at = zlib.crc32(block, checksum), at + len(block)
    except OSError:
        return None
    finally:
        for descriptor in (source, target) if target >= 0 else (source,):
            with suppress(OSError):
                os.close(descriptor)
    return checksum
