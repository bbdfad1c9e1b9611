"""Encode packets as bytes (`BytesCodec`), or pass them through as objects for fast simulations (`ObjectCodec`).

    datagram = version 1 | cluster 4 | sender (length 1, bytes) | epoch 8 | frames
    stream   = version 1 | cluster 4 | sender (length 1, bytes) | epoch 8 | body

Numbers are sizes in bytes. The version is 1, and `cluster` is the CRC-32 of its name. On TCP, a stream follows a 4-byte length.
With a keyring, the whole packet is encrypted. Decoders raise only Rejected, and their allocations are bounded by the input size.
"""

import zlib

from roost.gossip.protocol.config import Bounds
from roost.gossip.protocol.messages import Frame, Packet, StreamMessage
from roost.gossip.protocol.wire import Rejected
from roost.gossip.wire.frame_format import encode_frame, frame_size, name_bytes, name_size, read_frames
from roost.gossip.wire.keyring import SEAL_BYTES, Keyring
from roost.gossip.wire.reader import ByteReader
from roost.gossip.wire.stream_format import encode_body, read_body

VERSION = 1
_DATAGRAM = b"datagram"
_STREAM = b"stream"
_LENGTH_AT = 5  # offset of the sender name's length, after version and cluster
MAX_CACHED_HEADERS = 8_192  # cached headers: enough for all members and their recent epochs


def cluster_checksum(cluster: str) -> bytes:
    """Return the 4-byte checksum of the cluster name. Packets carry it, so that another cluster's are rejected even without encryption."""
    return zlib.crc32(cluster.encode()).to_bytes(4, "big")


def header_size(sender: str) -> int:
    return 1 + 4 + name_size(sender) + 8


class BytesCodec:
    """Encodes packets as bytes, and encrypts them if there is a keyring."""

    def __init__(self, cluster: str, *, keyring: Keyring | None = None, bounds: Bounds | None = None) -> None:
        self._cluster_checksum = cluster_checksum(cluster)
        self._keyring = keyring
        self._bounds = bounds or Bounds()
        self._headers: dict[bytes, tuple[str, int]] = {}  # parsed headers; a sender's header is constant within an epoch
        self._own_header = ("", 0, b"")

    def payload_bytes(self, sender: str) -> int:
        return self._bounds.datagram_bytes - header_size(sender) - (SEAL_BYTES if self._keyring is not None else 0)

    def frame_size(self, frame: Frame) -> int:
        return frame_size(frame)

    def encode(self, packet: Packet, now: float, to: str = "") -> bytes:
        plain = self._header(packet.sender, packet.epoch) + b"".join(map(encode_frame, packet.frames))
        return plain if self._keyring is None else self._keyring.seal(plain, _DATAGRAM, now, to)

    def decode(self, datagram: bytes, now: float) -> Packet:
        if len(datagram) > self._bounds.datagram_bytes:
            raise Rejected("oversized")
        plain = datagram if self._keyring is None else self._keyring.open(datagram, _DATAGRAM, now)
        sender, epoch = self._sender_of(plain)
        return Packet(sender, epoch, read_frames(ByteReader(plain, header_size(sender))))

    def encode_stream(self, message: StreamMessage, now: float, to: str = "") -> bytes:
        plain = self._header(message.sender, message.epoch) + encode_body(message.body)
        return plain if self._keyring is None else self._keyring.seal(plain, _STREAM, now, to)

    def decode_stream(self, blob: bytes, now: float) -> StreamMessage:
        if len(blob) > self._bounds.stream_bytes:
            raise Rejected("oversized")
        plain = blob if self._keyring is None else self._keyring.open(blob, _STREAM, now)
        sender, epoch = self._sender_of(plain)
        reader = ByteReader(plain, header_size(sender))
        body = read_body(reader)
        reader.end()
        return StreamMessage(sender, epoch, body)

    def _header(self, sender: str, epoch: int) -> bytes:
        if (sender, epoch) != self._own_header[:2]:
            self._own_header = sender, epoch, bytes((VERSION,)) + self._cluster_checksum + name_bytes(sender) + epoch.to_bytes(8, "big")
        return self._own_header[2]

    def _sender_of(self, plain: bytes) -> tuple[str, int]:
        """Return the sender's name and epoch (which increases with each restart) from a packet header. Raises Rejected."""
        head = plain[: _LENGTH_AT + 9 + plain[_LENGTH_AT]] if len(plain) > _LENGTH_AT else b""
        known = self._headers.get(head)
        if known is None:
            known = self._read_header(ByteReader(plain))
            if len(self._headers) >= MAX_CACHED_HEADERS:
                self._headers.clear()
            self._headers[head] = known
        return known

    def _read_header(self, reader: ByteReader) -> tuple[str, int]:
        if reader.number(1) != VERSION:
            raise Rejected("version")
        if reader.take(4) != self._cluster_checksum:
            raise Rejected("wrong_cluster")
        return reader.name(), reader.epoch()


class ObjectCodec:
    """Passes packets through unencoded but reports their encoded sizes, for fast simulations."""

    def __init__(self, bounds: Bounds | None = None) -> None:
        self._bounds = bounds or Bounds()

    def payload_bytes(self, sender: str) -> int:
        return self._bounds.datagram_bytes - header_size(sender) - SEAL_BYTES

    def frame_size(self, frame: Frame) -> int:
        return frame_size(frame)

    def encode(self, packet: Packet, now: float, to: str = "") -> Packet | StreamMessage:  # noqa: ARG002 - used only for encryption
        return packet

    def decode(self, datagram: Packet | StreamMessage, now: float) -> Packet:  # noqa: ARG002 - as above
        if not isinstance(datagram, Packet):
            raise Rejected("malformed")
        return datagram

    def encode_stream(self, message: StreamMessage, now: float, to: str = "") -> Packet | StreamMessage:  # noqa: ARG002 - as above
        return message

    def decode_stream(self, blob: Packet | StreamMessage, now: float) -> StreamMessage:  # noqa: ARG002 - as above
        if not isinstance(blob, StreamMessage):
            raise Rejected("malformed")
        return blob
