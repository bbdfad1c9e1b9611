"""Large byte strings kept as tuples of chunks and not joined: allocating one large buffer takes 10 times as long as copying the bytes."""

from typing import Final

ByteChunks = tuple[bytes, ...]  # no chunk is empty
CHUNK_BYTES: Final = 1024 * 1024  # 1/16 of the gRPC message limit; small enough to copy or hash without blocking the event loop
