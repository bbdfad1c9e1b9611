"""The saved conversations of a worker, under a byte budget and an expiry. `eviction.py` chooses which make space for another.

A saved KV cache reveals its conversation. Each is therefore a file without a name, which no other user can open and which goes when the
worker's process does. It has a name only while a server writes it, in a folder that only this user can enter. With an archive,
it keeps a name there too.
"""

import asyncio
import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.prefix import COPY_SHARE, MAX_KEEP_S, MIN_COPY_S, MIN_SAVED_TOKENS, SAVED_FOR_S
from roost.cluster.replica import Replica
from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.archive import VERSION, ConversationArchive, Index, archive_root, remove_expired
from roost.worker.conversations.disk_speed import DiskSpeed
from roost.worker.conversations.eviction import Newcomer, choose_victims, needed_by
from roost.worker.conversations.files import SlotFolder, close_later
from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.conversations.misses import EVICTED, EXPIRED, NOT_RESTORED, PromptHistory
from roost.worker.conversations.returns import FIRST_USE, ConversationUse, ReturnTracker
from roost.worker.conversations.saved import SavedConversation
from roost.worker.core.jobs import OpenPrompt
from roost.worker.core.reporting.conversations import StoredKv, on_replica

UNLOAD_SAVE_S: Final = 20.0  # that saving may delay an unload, beyond the time that a slow disk needs
MAX_UNLOAD_SAVE_S: Final = MAX_KEEP_S / 2  # a stop waits for the saves, and then for their checksums
SLOW_BYTES_PER_S: Final = 150e6
SWEEP_S: Final = 600.0  # between looks for the expired files of other runs
MAX_SAVED: Final = 256  # each holds a file descriptor
FREE_BYTES: Final = 2_000_000_000  # left free on the disk, for downloads and logs
TEMPORARY_BYTES: Final = 512_000_000  # the budget if the models folder is read-only, because the temporary folder may be in RAM
MAX_USELESS_RESTORES: Final = 3  # in a row, before a model's conversations are no longer saved
UNMEASURED_TOKEN_S: Final = 0.01  # of a prefill

log = get_logger()


class LiveSlots(Protocol):
    """The slots of a running server."""

    model: str
    replica: Replica

    def cache_fill(self) -> float | None:
        """Return the share of the KV cache that running requests take, or None if their tokens are not counted."""

    def files_to_restore(self) -> Sequence[object]:
        """Return the saved conversations that admitted requests are about to start from."""

    def idle_conversations(self) -> list[Conversation]:
        """Return what the idle slots probably hold, least recently used first."""

    async def save_idle(self, wanted: Callable[[Conversation], bool] = ...) -> None:
        """Save the `wanted` conversations in idle slots, where that pays."""


def save_limit_s(size_bytes: int) -> float:
    """Return how long an unload waits for saves of this size."""
    return min(MAX_UNLOAD_SAVE_S, UNLOAD_SAVE_S + size_bytes / SLOW_BYTES_PER_S)


def copy_limit_s(tokens: int, token_s: float) -> float:
    """Return how long a request may wait for a copy that saves the prefill of `tokens`. `token_s` is 0.0 if it has not been measured."""
    return max(MIN_COPY_S, COPY_SHARE * tokens * (token_s or UNMEASURED_TOKEN_S))


def is_continued(held: Conversation, wanted: Conversation) -> bool:
    """Return whether the prompt `wanted` continues a conversation, and gains enough from it over the `wanted.tokens` that it has."""
    shared = held.shared_tokens(wanted.owner, wanted.text)
    return held.tokens - MIN_SAVED_TOKENS < shared >= wanted.tokens + MIN_SAVED_TOKENS


class ConversationStore:
    """Holds up to `budget_bytes` of KV caches on the disk of `folder`. With 0 it saves nothing, and only provides slot folders.

    The budget also covers the files that are being written.

    - `on_saving` receives a model's KV bytes per token while its conversations are saved, and 0 once they no longer are.
      It also receives the distance between the model's context checkpoints, or 0.
    - `fetch` copies a conversation from another worker into this store, if it has one that shares over `Conversation.tokens` tokens.
      It is given the prefill time per token, or 0.0, the bytes per token, and the use to save it under.
    - `on_event` is told what happens to a conversation, for metrics.
    - `open_prompts` returns the prompts of the worker's queued and running requests, whose files are never evicted.
    """

    def __init__(
        self,
        folder: Path,
        budget_bytes: int,
        on_saving: Callable[[str, int, int], None],
        fetch: Callable[[str, Conversation, float, int, ConversationUse], Awaitable[None]],
        on_event: Callable[[str], None],
        open_prompts: Callable[[], Iterable[OpenPrompt]],
    ) -> None:
        self.folder, self.budget_bytes = folder, budget_bytes
        self.on_saving, self.fetch, self.on_event = on_saving, fetch, on_event
        self._open_prompts = open_prompts
        self.history = PromptHistory()
        self.returns = ReturnTracker()
        self.disk_speed = DiskSpeed()
        self.servers: set[LiveSlots] = set()
        self._archive_root = archive_root(folder)
        self._sweep_at = 0.0
        self._archive: ConversationArchive | None = None
        self.size_bytes = 0  # of the complete files
        self.reserved_bytes = 0  # for those that are being written
        self._saved: dict[SavedConversation, None] = {}  # least recently used first
        self._closing: dict[Future[None], int] = {}  # the sizes of the dropped files that may still be on the disk
        self._useless: Counter[tuple[str, str]] = Counter()  # by model and fingerprint
        self._proven: set[tuple[str, str]] = set()  # those whose server has reused a restored conversation

    def __iter__(self) -> Iterator[SavedConversation]:
        """Yield the conversations, most recently used first."""
        return iter(list(reversed(self._saved)))

    def manages(self, model: str) -> bool:
        """Return whether the worker chooses the slots of this loaded model."""
        return any(server.model == model for server in self.servers)

    def inventory(self) -> list[StoredKv]:
        """Return the conversations to report: those in files, and then those in idle slots.

        One that is being saved counts, since its slot may be taken already. A copy counts only once it has arrived.
        """
        saved = [each.conversation for each in self._saved if each.file >= 0 or not each.is_copy]
        idle = [(each, server.replica) for server in self.servers for each in server.idle_conversations()]
        in_files = [StoredKv(each.turn, each.tokens, is_saved=True) for each in saved if each.turn is not None]
        in_slots = [
            StoredKv(on_replica(each.turn, replica), each.tokens, is_saved=False) for each, replica in idle if each.turn is not None
        ]
        return in_files + in_slots

    def open_archive(self) -> None:
        """Take the conversations that an earlier run has kept, and keep all further ones. Raises OSError."""
        remove_expired(self._archive_root)
        archive = self._archive = ConversationArchive(self._archive_root)
        for index, path, file, unused_s in sorted(archive.read(), key=lambda each: -each.unused_s):
            used_at = time.monotonic() - unused_s
            saved = SavedConversation(index.conversation.described(), index.token_s, used_at, index.size_bytes, path=path)
            saved.adopt(file, index.checksum)
            self._saved[saved] = None
            self.size_bytes += saved.size_bytes
        self._evict_oldest()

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

    def has_space(self, conversation: Conversation, size_bytes: int, use: ConversationUse = FIRST_USE) -> bool:
        """Return whether a KV cache of this size can be saved, if those that it may displace are evicted."""
        return self._victims(conversation, size_bytes, use) is not None

    def _victims(self, conversation: Conversation, size_bytes: int, use: ConversationUse) -> list[SavedConversation] | None:
        excess_bytes = self.size_bytes + self.reserved_bytes + size_bytes - self._capacity()
        excess_files = len(self._saved) + 1 - MAX_SAVED
        if excess_bytes <= 0 and excess_files <= 0:
            return []
        files = list(self._saved)
        needed = needed_by(self._open_prompts(), files)
        needed += self._files_to_restore()
        return choose_victims(files, needed, Newcomer(conversation, use), excess_bytes, excess_files)

    def _files_to_restore(self) -> list[SavedConversation]:
        return [file for server in self.servers for file in server.files_to_restore() if isinstance(file, SavedConversation)]

    def _capacity(self) -> int:
        """Return the most bytes that the files may take: the budget, or less on a full disk."""
        self._closing = {closed: size for closed, size in self._closing.items() if not closed.done()}
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            free_bytes = shutil.disk_usage(self.folder).free + sum(self._closing.values())
        except OSError:
            return 0
        return min(self.budget_bytes, free_bytes - FREE_BYTES + self.size_bytes)

    def best(self, owner: Owner, text: bytes) -> tuple[SavedConversation | None, int]:
        """Return the best conversation for a request to start from, and the tokens that they share. It may still be being written."""
        best = max(self, key=lambda saved: saved.conversation.rank_for(owner, text), default=None)
        tokens = 0 if best is None else best.conversation.shared_tokens(owner, text)
        return (best, tokens) if tokens else (None, 0)

    def prefix_tokens(self, conversation: Conversation) -> int:
        """Return the length of the longest shared prefix that a conversation starts with, or 0."""
        held = [saved.conversation for saved in self._saved]
        return max((each.tokens for each in held if each.is_prefix_of(conversation.owner, conversation.text)), default=0)

    def open_latest(self, model: str, count: int) -> list[int]:
        """Return new descriptors for the files of a model's last `count` conversations. The caller closes them."""
        latest = [saved for saved in self if saved.file >= 0 and saved.conversation.owner.model == model]
        return [os.dup(saved.file) for saved in latest[:count]]

    def begin(
        self, conversation: Conversation, token_s: float, size_bytes: int, use: ConversationUse = FIRST_USE
    ) -> SavedConversation | None:
        """Announce a conversation, and reserve `size_bytes` for it. Return None if it would displace one that is worth more.

        Write it after `wait_closed`, and follow with `finish` or `drop`.
        """
        victims = self._victims(conversation, size_bytes, use)
        if victims is None:
            return None
        for victim in victims:
            if conversation.replaces(victim.conversation):
                self.drop(victim)
            else:
                self._evict(victim)
        self.reserved_bytes += size_bytes
        saved = SavedConversation(conversation, token_s, time.monotonic(), size_bytes, use)
        saved.path = None if self._archive is None else self._archive.new_path()
        self._saved[saved] = None
        return saved

    def finish(self, saved: SavedConversation, file: int, checksum: int | None = None) -> None:
        """Take over the descriptor of a complete file without a name. Earlier turns of the same conversation are dropped."""
        size_bytes = os.fstat(file).st_size
        if saved not in self._saved or size_bytes > self.budget_bytes:
            close_later(file)
            self.drop(saved)
            return
        needed = self._files_to_restore()  # another replica may be about to read an earlier turn
        for other in self:
            if other.file >= 0 and saved.conversation.replaces(other.conversation) and other not in needed:
                self.drop(other)
        self.reserved_bytes -= saved.size_bytes
        saved.size_bytes = size_bytes
        self.size_bytes += size_bytes
        saved.complete(file, checksum)
        self._evict_oldest()  # its size was an estimate
        if self._archive is not None and saved.file >= 0:
            saved.checksum().add_done_callback(lambda done: self._write_index(saved, done.result()))

    def _write_index(self, saved: SavedConversation, checksum: int | None) -> None:
        if self._archive is not None and saved.path is not None and saved.file >= 0 and checksum is not None:
            self._archive.write_index(saved.path, Index(VERSION, saved.conversation, saved.token_s, saved.size_bytes, checksum))
            saved.is_indexed = True

    async def is_intact(self, saved: SavedConversation) -> bool:
        """Wait until a conversation has been written, and check its file. A damaged one is dropped: it could crash a server."""
        self.touch(saved)
        if not await saved.is_intact() and saved.file >= 0:
            log.warning("conversation_damaged", model=saved.conversation.owner.model, size_bytes=saved.size_bytes)
            self.drop(saved, NOT_RESTORED)
        return saved.file >= 0

    def touch(self, saved: SavedConversation) -> None:
        """Mark a conversation as just used."""
        if saved in self._saved:
            saved.used_at = time.monotonic()
            self._saved[saved] = self._saved.pop(saved)
            if self._archive is not None and saved.path is not None:
                with saved.keeping_trust():
                    self._archive.touch(saved.path)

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
        self.on_saving(owner.model, 0, 0)
        for saved in self:
            if saved.conversation.owner[:2] == owner[:2]:
                self.drop(saved)

    def drop(self, saved: SavedConversation, reason: str = "") -> None:
        """Delete a conversation. Idempotent. The `reason` is reported for a request that misses it."""
        if reason:
            self.history.record_loss(saved.conversation, reason)
        if self._archive is not None and saved.path is not None:
            self._archive.remove(saved.path)
        if saved.file >= 0:
            self._closing[close_later(saved.file)] = saved.size_bytes
            saved.file, self.size_bytes = -1, self.size_bytes - saved.size_bytes
        elif saved in self._saved:
            self.reserved_bytes -= saved.size_bytes
        self._saved.pop(saved, None)
        saved.written.set()

    def expire(self) -> None:
        """Delete the conversations that have been unused for SAVED_FOR_S. Call this periodically."""
        while self._saved and time.monotonic() - (oldest := next(iter(self._saved))).used_at > SAVED_FOR_S:
            self.drop(oldest, EXPIRED)
        if time.monotonic() >= self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_S
            remove_expired(self._archive_root)

    def _evict_oldest(self) -> None:
        """Keep to the budget, whatever that costs. Background work goes first."""
        for saved in sorted(self._saved, key=lambda each: not each.use.is_background):
            is_over = self.size_bytes + self.reserved_bytes > self.budget_bytes or len(self._saved) > MAX_SAVED
            if is_over and saved.file >= 0:
                self._evict(saved)

    def _evict(self, saved: SavedConversation) -> None:
        self.on_event("evicted")
        self.drop(saved, EVICTED)

    async def keep_all(self) -> None:
        """If there is an archive, save the conversations in idle slots, and wait until all are in it."""
        if self._archive is None:
            return
        log.info("keeping_conversations", at_most_s=MAX_KEEP_S)
        await asyncio.gather(*(server.save_idle() for server in list(self.servers)))
        if written := [saved.checksum() for saved in self if saved.file >= 0]:
            await asyncio.wait(written, timeout=save_limit_s(self.size_bytes))

    def close(self) -> None:
        """Delete all conversations except those in the archive, and save no more."""
        self.budget_bytes = 0
        if self._archive is not None:
            for saved in self:
                if not saved.is_indexed:
                    self.drop(saved)
            self._archive.close()
            self._archive = None
        for saved in self:
            self.drop(saved)


def disabled_store() -> ConversationStore:
    """Return a store that saves nothing, for an engine that runs outside a worker."""
    return ConversationStore(Path(tempfile.gettempdir()), 0, lambda *_: None, lambda *_: asyncio.sleep(0), lambda _: None, tuple)
