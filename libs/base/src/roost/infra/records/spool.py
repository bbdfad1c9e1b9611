"""Hold batches of records until the coordinator has stored them: in memory, and in files once they have waited.

Processes may share a folder. Each sends the files that it finds at its start, and the coordinator counts a batch once.
A file is deleted only once its batch is stored.
"""

import asyncio
import re
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError
from prometheus_client import CollectorRegistry, Counter, Gauge

from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger
from roost.v1.records_pb2 import RecordBatch

HEADER: Final = b"roost records 1\n"  # a serialized RecordBatch follows
MAX_BYTES: Final = 256_000_000
BLOCK_BYTES: Final = 4096  # the least that a file takes on disk
_ANY_VERSION: Final = re.compile(rb"roost records \d+")
_NAME: Final = re.compile(r"[0-9a-f]+-\d{12}-(\d+)\.batch")  # the source, the sequence number and the number of records

log = get_logger()


@dataclass(slots=True, eq=False)
class Waiting:
    """A batch that is not stored yet. `content` is None once it is in its file."""

    path: Path
    records: int
    size_bytes: int
    content: bytes | None = None
    is_held: bool = False  # it cannot be sent now, and keeps its place
    is_set_aside: bool = False  # this process will never send it, and leaves its file

    @property
    def source(self) -> str:
        """The run of a process that made the batch."""
        return self.path.name.partition("-")[0]


class Spool:
    """The `waiting` batches, oldest first. Beyond `max_bytes`, new ones are dropped and counted."""

    def __init__(self, folder: Path, registry: CollectorRegistry, max_bytes: int = MAX_BYTES) -> None:
        self.waiting: deque[Waiting] = deque()
        self._folder, self._max_bytes, self._size_bytes = folder, max_bytes, 0
        self._problem = ""
        self._dropped = Counter(
            "roost_records_dropped", "Records that were lost, because the spool was full or damaged.", registry=registry
        )
        size = Gauge("roost_records_spooled_bytes", "Records that wait for the coordinator's database.", registry=registry)
        size.set_function(lambda: self._size_bytes)
        began_at = time.time()
        for path in sorted(folder.glob("*.batch")):
            with suppress(OSError):  # a file that appears meanwhile may follow one that the listing has missed
                if (named := _NAME.fullmatch(path.name)) and not began_at < (found := path.stat()).st_mtime <= time.time():
                    self._append(Waiting(path, int(named[1]), max(BLOCK_BYTES, found.st_size)))

    @property
    def used_share(self) -> float:
        """The share of `max_bytes` that the waiting batches take."""
        return self._size_bytes / self._max_bytes

    def _append(self, batch: Waiting) -> None:
        self.waiting.append(batch)
        self._size_bytes += batch.size_bytes

    def add(self, batch: RecordBatch) -> None:
        """Add a batch in memory."""
        content, records = batch.SerializeToString(), len(batch.requests) + len(batch.events)
        if self._size_bytes + len(content) > self._max_bytes:
            self._dropped.inc(records)
            self._warn("records_dropped", "the spool is full, because no coordinator has stored the earlier records")
        else:
            path = self._folder / f"{batch.source}-{batch.sequence:012}-{records}.batch"
            self._append(Waiting(path, records, max(BLOCK_BYTES, len(content)), content))

    async def save(self) -> None:
        """Move the batches that are in memory to files. If that fails, they stay in memory."""
        for batch in reversed(list(takewhile(lambda each: each.content is not None, reversed(self.waiting)))):
            try:
                await asyncio.to_thread(self._write, batch.path, batch.content or b"")
            except OSError as error:
                self._warn("records_not_spooled", f"{error}; they are lost if this process ends. See --state-dir")
                return
            batch.content = None
            if not batch.size_bytes:  # it was stored meanwhile
                _remove(batch.path)

    def _write(self, path: Path, content: bytes) -> None:
        make_folder(self._folder, PRIVATE_FOLDER)
        replace_file(path, HEADER + content)

    def read(self, batch: Waiting) -> RecordBatch | None:
        """Return a waiting batch, or None if another process has sent it or its file is of no use now."""
        batch.is_held = False
        if batch.is_set_aside:
            return None
        try:
            if (content := batch.content) is None:
                head, _, content = batch.path.read_bytes().partition(b"\n")
                if head + b"\n" != HEADER:
                    self._set_aside(batch, is_newer=_ANY_VERSION.fullmatch(head) is not None)
                    return None
            return RecordBatch.FromString(content)
        except FileNotFoundError:
            pass
        except OSError as error:
            batch.is_held = True
            self._warn("records_unreadable", f"{error}; the records wait until the file can be read, or is removed")
        except DecodeError:
            self._set_aside(batch, is_newer=False)
        return None

    def _set_aside(self, batch: Waiting, *, is_newer: bool) -> None:
        batch.is_set_aside = True
        if is_newer:
            self._warn("records_from_newer_version", f"{batch.path} stays until a newer version of Roost runs with this --state-dir")
            return
        self._dropped.inc(batch.records)
        self._warn("records_dropped", f"{batch.path} is damaged; it is kept with the ending .damaged")
        with suppress(OSError):
            batch.path.rename(batch.path.with_suffix(".damaged"))

    def read_oldest(self, max_bytes: int) -> tuple[list[RecordBatch], int]:
        """Return the batches to send next, and how many of `waiting` they cover.

        The coordinator ignores a batch that comes after a later one of its source, so a file that cannot be read holds those back.
        """
        batches, held, count = list[RecordBatch](), set[str](), 0
        for waiting in self.waiting:
            if max_bytes <= 0:
                break
            count += 1
            if held and waiting.source in held:
                waiting.is_held = True
            elif (batch := self.read(waiting)) is not None:
                batches.append(batch)
            if waiting.is_held:
                held.add(waiting.source)
            else:
                max_bytes -= waiting.size_bytes
        return batches, count

    def remove_oldest(self, count: int) -> None:
        """Forget the oldest batches, which the coordinator has stored, except those that are held."""
        for batch in reversed([self.waiting.popleft() for _ in range(count)]):
            if batch.is_held:
                self.waiting.appendleft(batch)
                continue
            self._size_bytes, batch.size_bytes = self._size_bytes - batch.size_bytes, 0
            if batch.content is None and not batch.is_set_aside:
                _remove(batch.path)

    def _warn(self, event: str, why: str) -> None:
        if event != self._problem or not self.waiting:
            self._problem = event
            log.warning(event, why=why)


def _remove(path: Path) -> None:
    with suppress(OSError):  # a file that stays is sent again after a restart, and ignored
        path.unlink()
