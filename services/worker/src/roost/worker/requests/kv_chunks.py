"""A state on its way here, part by part as worker.proto says, and the parts in which one leaves. Sans IO."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from roost.cluster.limits import MAX_STATE_BYTES
from roost.v1 import worker_pb2
from roost.worker.engines.byte_chunks import PIECE_BYTES
from roost.worker.engines.interface import KvCache
from roost.worker.requests.resume_point import MAX_FINGERPRINT

Part = worker_pb2.ExportStateResponse


class BadKvCache(Exception):
    """What came is not what was announced."""


def parts_of(state: KvCache, lease_s: float) -> Iterator[Part]:
    """All that is to be sent."""
    digest = hashlib.sha256()
    yield Part(state=worker_pb2.GenerationState(fingerprint=state.fingerprint, size_bytes=state.size_bytes, lease_s=lease_s))
    for whole in state.pieces:
        for at in range(0, len(whole), PIECE_BYTES):
            piece = whole[at : at + PIECE_BYTES]
            digest.update(piece)
            yield Part(piece=piece)
    yield Part(sha256=digest.digest())


class IncomingKvCache:
    """State: what has come so far. Invariant: never more than was announced."""

    def __init__(self, first: Part) -> None:
        """Raises BadState."""
        head = first.state
        if first.WhichOneof("part") != "state" or not 0 < head.size_bytes <= MAX_STATE_BYTES or len(head.fingerprint) > MAX_FINGERPRINT:
            raise BadKvCache(f"it began with {first.WhichOneof('part')} of {head.size_bytes} bytes")
        self.size_bytes = head.size_bytes
        self._fingerprint = head.fingerprint
        self._pieces: list[bytes] = []
        self._came = 0
        self._digest = hashlib.sha256()

    def add(self, part: Part) -> KvCache | None:
        """The whole, with its last part. Raises BadState."""
        if part.WhichOneof("part") == "sha256":
            if self._came != self.size_bytes or part.sha256 != self._digest.digest():
                raise BadKvCache(f"{self._came} of {self.size_bytes} bytes came, or others than were sent")
            return KvCache(self._fingerprint, tuple(self._pieces))
        self._came += len(part.piece)
        if not part.piece or self._came > self.size_bytes:
            raise BadKvCache(f"{self._came} bytes came, {self.size_bytes} were announced")
        self._digest.update(part.piece)
        self._pieces.append(part.piece)
        return None

    def __repr__(self) -> str:
        return f"<IncomingState {self._came}/{self.size_bytes} bytes>"
