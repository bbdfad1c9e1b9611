"""Split a KV cache into ExportState messages and reassemble it."""

import hashlib
from collections.abc import Iterator

from roost.cluster.limits import MAX_STATE_BYTES
from roost.v1 import worker_pb2
from roost.worker.byte_chunks import CHUNK_BYTES
from roost.worker.engines.interface import KvCache
from roost.worker.requests.generation import MAX_FINGERPRINT

Part = worker_pb2.ExportStateResponse


class BadKvCache(Exception):
    """The received KV cache does not match its header or checksum."""


def split_kv_cache(state: KvCache, lease_s: float) -> Iterator[Part]:
    """Yield the messages that transfer a KV cache: a header, the data chunks and a SHA-256 checksum."""
    digest = hashlib.sha256()
    yield Part(state=worker_pb2.GenerationState(fingerprint=state.fingerprint, size_bytes=state.size_bytes, lease_s=lease_s))
    for whole in state.pieces:
        for at in range(0, len(whole), CHUNK_BYTES):
            piece = whole[at : at + CHUNK_BYTES]
            digest.update(piece)
            yield Part(piece=piece)
    yield Part(sha256=digest.digest())


class IncomingKvCache:
    """Reassembles a KV cache from its messages. Never buffers more than the size in the header."""

    def __init__(self, first: Part) -> None:
        """Start receiving a KV cache. `first` must be the header message, which gives its size. Raises BadKvCache."""
        head = first.state
        if first.WhichOneof("part") != "state" or not 0 < head.size_bytes <= MAX_STATE_BYTES or len(head.fingerprint) > MAX_FINGERPRINT:
            raise BadKvCache(f"invalid KV cache header: got {first.WhichOneof('part')} of {head.size_bytes} bytes")
        self.size_bytes = head.size_bytes
        self._fingerprint = head.fingerprint
        self._pieces: list[bytes] = []
        self._received_bytes = 0
        self._digest = hashlib.sha256()

    def add(self, part: Part) -> KvCache | None:
        """Add a data chunk or the final checksum. Return the complete KV cache after the checksum, else None. Raises BadKvCache."""
        if part.WhichOneof("part") == "sha256":
            if self._received_bytes != self.size_bytes or part.sha256 != self._digest.digest():
                raise BadKvCache(f"KV cache is truncated or corrupt: received {self._received_bytes} of {self.size_bytes} bytes")
            return KvCache(self._fingerprint, tuple(self._pieces))
        self._received_bytes += len(part.piece)
        if not part.piece or self._received_bytes > self.size_bytes:
            raise BadKvCache(f"invalid KV cache chunk: received {self._received_bytes} bytes, expected {self.size_bytes}")
        self._digest.update(part.piece)
        self._pieces.append(part.piece)
        return None
