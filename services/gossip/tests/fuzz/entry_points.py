"""The 4 entry points for external bytes: datagrams and streams, each with and without encryption."""

from roost.gossip.protocol.messages import Packet, StreamMessage
from roost.gossip.wire.codec import BytesCodec
from roost.gossip.wire.keyring import Keyring

CLUSTER = "fuzz"
KEY = bytes(range(32))
WALL_S = 1_000_000.0
ENTRY_POINTS = ("datagram", "stream", "sealed-datagram", "sealed-stream")


def ring(boot: int, *, key: bytes = KEY, cluster: str = CLUSTER, wall_offset_s: float = WALL_S) -> Keyring:
    return Keyring((key,), cluster=cluster, boot=boot.to_bytes(12, "big"), wall_offset_s=wall_offset_s, name="")


class EntryPoints:
    """One receiver per entry point. Accepted packets are remembered, so a repeat counts as a replay."""

    def __init__(self) -> None:
        self.ring = ring(2**32)
        self.plain = BytesCodec(CLUSTER)
        self.sealed = BytesCodec(CLUSTER, keyring=self.ring)

    def codec(self, entry_point: str) -> BytesCodec:
        return self.sealed if entry_point.startswith("sealed") else self.plain

    def open(self, entry_point: str, data: bytes, now: float = 0.0) -> Packet | StreamMessage:
        """Raises Rejected."""
        codec = self.codec(entry_point)
        return codec.decode_stream(data, now) if entry_point.endswith("stream") else codec.decode(data, now)
