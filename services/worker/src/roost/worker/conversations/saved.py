"""One saved KV cache, and the checks of its file. A file of many gigabytes is read only if something may have happened to it."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from roost.worker.conversations.files import checksum_of
from roost.worker.conversations.matching import Conversation
from roost.worker.conversations.returns import FIRST_USE, ConversationUse


class SavedConversation:
    """`token_s` is its model's prefill time. `path` is the name that its writer gives it in the archive, where it is whole if `is_indexed`.

    Until it has a `file`, `size_bytes` is the space that is reserved for it. `written` is set once it has one, or has been dropped.
    """

    def __init__(
        self,
        conversation: Conversation,
        token_s: float,
        used_at: float,
        size_bytes: int,
        use: ConversationUse = FIRST_USE,
        *,
        path: Path | None = None,
    ) -> None:
        self.conversation = conversation
        self.token_s = token_s
        self.used_at = used_at
        self.size_bytes = size_bytes
        self.use = use
        self.path = path
        self.file = -1
        self.is_indexed = False
        self.is_copy = False  # from another worker
        self.written = asyncio.Event()
        self._checksum: asyncio.Future[int | None] | None = None
        self._trusted_stamp: tuple[int, int] | None = None  # None for a file of an earlier run, which a crash may have torn
        self._check: asyncio.Future[int | None] | None = None  # of such a file

    def complete(self, file: int, checksum: int | None) -> None:
        """Take the file that this run has just written."""
        self._take(file, checksum)
        self._trusted_stamp = self._stamp()

    def adopt(self, file: int, checksum: int) -> None:
        """Take a file from the archive."""
        self._take(file, checksum)
        self.is_indexed = True

    def _take(self, file: int, checksum: int | None) -> None:
        self.file = file
        self.written.set()
        if checksum is not None:
            self._checksum = asyncio.get_running_loop().create_future()
            self._checksum.set_result(checksum)

    def checksum(self) -> asyncio.Future[int | None]:
        """Return the file's checksum, or None after an IO error. Only the archive and other workers need one."""
        if self._checksum is None:
            self._checksum = self._read_checksum()
        return self._checksum

    async def is_intact(self) -> bool:
        """Wait until the file has been written, and return whether it is still the same. One of an earlier run is read, once."""
        await self.written.wait()
        if self.file < 0:
            return False
        if self._trusted_stamp is not None:
            return self._stamp() == self._trusted_stamp
        if self._check is None:
            self._check = self._read_checksum()
        if await asyncio.shield(self._check) != await self.checksum() or self.file < 0:
            return False
        self._trusted_stamp = self._stamp()
        return True

    @contextmanager
    def keeping_trust(self) -> Iterator[None]:
        """Allow for a change of the file's times in the block."""
        is_trusted = self.file >= 0 and self._stamp() == self._trusted_stamp
        yield
        if is_trusted:
            self._trusted_stamp = self._stamp()

    def _stamp(self) -> tuple[int, int]:
        status = os.fstat(self.file)
        return status.st_size, status.st_mtime_ns

    def _read_checksum(self) -> asyncio.Future[int | None]:
        return asyncio.get_running_loop().run_in_executor(None, checksum_of, os.dup(self.file))
