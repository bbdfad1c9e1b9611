"""The codec interface, which keeps the protocol independent of how packets are encoded."""

from typing import Protocol

from roost.gossip.protocol.messages import Frame, Packet, StreamMessage


class Rejected(Exception):
    """A received packet is invalid. `reason` is one of REJECTIONS and is used as a metric label."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


REJECTIONS = ("malformed", "oversized", "version", "wrong_cluster", "wrong_key", "replayed", "skewed", "crowded")


class Codec[D](Protocol):
    """Converts gossip packets to and from `D`: bytes, or objects in simulations. Decoders raise only Rejected, for any input."""

    def payload_bytes(self, sender: str) -> int:
        """Return the bytes available for frames in one datagram, after headers and encryption overhead."""
        ...

    def frame_size(self, frame: Frame) -> int:
        """Return the encoded size of `frame` in bytes."""
        ...

    def encode(self, packet: Packet, now: float, to: str = "") -> D:
        """Encode a datagram. If it is encrypted and `to` is set, only that member accepts it."""
        ...

    def decode(self, datagram: D, now: float) -> Packet: ...

    def encode_stream(self, message: StreamMessage, now: float, to: str = "") -> D:
        """Encode a stream message. If it is encrypted and `to` is set, only that member accepts it."""
        ...

    def decode_stream(self, blob: D, now: float) -> StreamMessage: ...
