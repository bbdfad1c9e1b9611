"""Elect one worker to download a model file that several workers need. No IO.

This is the one-bit mutual exclusion algorithm of Burns and Lamport. A worker announces that it wants to download, then polls the others. It
withdraws for a rival whose name sorts first, and waits for any other rival to withdraw or to start downloading.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass


class FileState(enum.Enum):
    """Whether a worker has a model file, lacks it, or is about to download or downloading it. Mirrors FileState in worker.proto."""

    ABSENT = 1
    CLAIMED = 2
    DOWNLOADING = 3
    PRESENT = 4


@dataclass(frozen=True, slots=True)
class PeerFile:
    """Another worker's reply about whether it has a model file. `steps` is a progress counter, used to detect a stalled download."""

    state: FileState
    steps: int = 0
    done_bytes: int = 0
    size_bytes: int = 0


class DownloadElection:
    """One worker's part in electing the single worker that downloads a model file. The others then copy the file from the winner.

    Publish `state` before each poll of the other workers. A worker that makes no progress for `stall_timeout_s` seconds is ignored.
    """

    def __init__(self, name: str, stall_timeout_s: float) -> None:
        self.state = FileState.CLAIMED
        self._name = name
        self._stall_timeout_s = stall_timeout_s
        self._seen: dict[str, tuple[PeerFile, float]] = {}  # each peer's last response, and since when it has been the same
        self._failed: set[str] = set()

    def exclude(self, peer: str) -> None:
        """Stop using the worker `peer` as a source of this model file, and stop waiting for it. Call this after a copy from it fails."""
        self._failed.add(peer)

    def update(self, responses: Mapping[str, PeerFile | None], now: float) -> dict[str, PeerFile]:
        """Decide whether to download a model file, copy it from another worker, or wait, and update `self.state` accordingly.

        `responses` says for each other worker whether it has the file; None means a timeout. Return the workers that have the file. If none
        does, return those that are downloading it or about to.
        """
        before, self._seen = self._seen, {}
        for peer, response in responses.items():
            if peer in before and response in (None, before[peer][0]):
                self._seen[peer] = before[peer]
            elif response is not None:
                self._seen[peer] = response, now
        live = {
            peer: file
            for peer, (file, since) in self._seen.items()
            if peer not in self._failed
            and file.state is not FileState.ABSENT
            and (file.state is FileState.PRESENT or now - since < self._stall_timeout_s)
        }
        if any(file.state is not FileState.CLAIMED or peer < self._name for peer, file in live.items()):
            self.state = FileState.ABSENT
        elif self.state is FileState.ABSENT:
            self.state = FileState.CLAIMED
        elif not live:
            self.state = FileState.DOWNLOADING
        return {peer: file for peer, file in live.items() if file.state is FileState.PRESENT} or live
