"""The progress and cancellation state of one model download or build, shared between the working thread and the caller that watches it."""

import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from roost.cluster.model_spec import ModelSpec
from roost.cluster.sizes import format_size

CONFINED_VARIABLE: Final = "ROOST_DOWNLOAD_IS_CONFINED"  # tells a download process to limit redirects
UNCONVERTIBLE: Final = 3  # the exit code of a download that found a model which cannot be converted
STALL_S: Final = 120.0  # the default time without progress after which a fetch fails
PROGRESS_S: Final = 5.0  # interval between progress messages

Report = Callable[[str], None]


class Cancelled(Exception):
    """The caller cancelled the preparation of a model file."""


class FetchAborted(Exception):
    """A fetch cannot continue: it has stalled, or the disk has no space for it. The message names the cause and the fix."""


class BadCopy(Exception):
    """A worker or coordinator sent something other than the wanted file."""


@dataclass(frozen=True, slots=True)
class WantedFile:
    """A model file to download, or to copy from another worker."""

    key: str  # the path within a models folder
    sha256: str  # "" unless the catalogue states it
    staging: Path  # the folder for partial data
    reserve: Callable[[int], None]  # takes the bytes still to come; raises FetchAborted if they do not fit
    upload: str = ""  # the source of a file that only the cluster has
    is_downloadable: bool = False  # a plain download gives the same file, and may be used in place of a slow copy


class PeerFiles(Protocol):
    """The other workers of the cluster, as a source of model files."""

    def obtain(self, wanted: WantedFile, job: FetchJob) -> AbstractContextManager[tuple[Path, str] | None]:
        """Try to copy a model file from another worker, and yield the verified copy's path and SHA-256.

        If no worker can supply the file, yield None. The caller then downloads it inside the `with` block, while other workers that need it
        wait. Blocking. Raises Cancelled, FetchAborted, OSError.
        """


@dataclass(slots=True)
class FetchJob:
    """Tracks the download or build of one model's files: progress, cancellation and stall detection. Only the working thread updates it."""

    name: str
    report: Report  # receives progress messages
    cancelled: threading.Event = field(default_factory=threading.Event)
    stall_s: float = STALL_S
    peers: PeerFiles | None = None
    expected_bytes: int = 0
    files: int = 1
    steps: int = 0  # grows with every sign of progress
    hub_bytes: int = 0
    peer_bytes: int = 0
    is_representative: bool = True  # false if the elapsed time includes waiting, and so says nothing about the download speed
    peers_sha256: str = ""  # of a file that another worker has, if the hub is faster
    progress: tuple[int, int] = (0, 0)  # bytes that have arrived, and bytes in all (0: unknown)
    lock: BinaryIO | None = None  # the build lock that the job took last; other processes watch its modification time
    _sizes: dict[str, tuple[int, int]] = field(default_factory=dict)
    _active_at: float = field(default_factory=time.monotonic)
    _reported: tuple[float, int] | None = None

    def step(self) -> None:
        """Record progress of any kind, which restarts the stall timeout."""
        self.steps, self._active_at = self.steps + 1, time.monotonic()
        if self.lock is not None:
            with suppress(OSError, ValueError):  # the lock was released
                os.utime(self.lock.fileno())

    def step_or_stop(self) -> bool:
        """Record progress, and return whether the job was cancelled."""
        self.step()
        return self.cancelled.is_set()

    def check(self) -> None:
        """Raise Cancelled, or FetchAborted after `stall_s` without progress."""
        if self.cancelled.is_set():
            raise Cancelled
        if time.monotonic() - self._active_at > self.stall_s:
            arrived = format_size(self.progress[0])
            raise FetchAborted(f"the fetch made no progress for {self.stall_s:g} s (--fetch-stall), after {arrived}; a retry resumes it")

    def bytes_of(self, key: str) -> tuple[int, int]:
        """Return how much of the file `key` has arrived, and its size (0: unknown)."""
        return self._sizes.get(key, (0, 0))

    def set_bytes(self, key: str, done_bytes: int, size_bytes: int) -> None:
        """Record how much of the file `key` has arrived. `size_bytes` is 0 if unknown."""
        if done_bytes != self.bytes_of(key)[0]:
            self.step()
        self._sizes[key] = done_bytes, size_bytes
        done = sum(each for each, _ in self._sizes.values())
        known = [size for _, size in self._sizes.values() if size]
        total = sum(known) if len(known) >= self.files else self.expected_bytes or sum(known) * self.files // max(1, len(known))
        self.progress = done, total and max(total, done)
        self._report_if_due()

    def _report_if_due(self) -> None:
        now, (done, total) = time.monotonic(), self.progress
        at, before = self._reported = self._reported or (now, done)
        if now - at >= PROGRESS_S:
            rate = format_size(max(0, round((done - before) / (now - at))))
            self.report(f"{self.name}: {format_size(done)} of {format_size(total) if total else 'an unknown size'} downloaded, {rate}/s")
            self._reported = now, done


def download_environment(spec: ModelSpec, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of the process that downloads a model."""
    return {**environment, CONFINED_VARIABLE: "1" if spec.is_confined else ""}
