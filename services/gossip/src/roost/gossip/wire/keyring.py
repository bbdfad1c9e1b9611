"""Encrypt gossip packets with AES-256-GCM and reject replays.

Each boot (process start) encrypts with its own subkey, HKDF-SHA256(key, salt = 12 random boot bytes), so a counter starting at 0 never
repeats a nonce. The cluster name is authenticated with each packet, as is the recipient's name if it is known.

The first key in the ring encrypts. Replay windows are kept for at most `MAX_BOOTS` authenticated boots. A window is dropped only when all
its packets are too old to be accepted. Packets encrypted before this process started, or in the same second, are rejected, because the
previous process may already have accepted them.

    version 1 | key id 4 | boot 12 | counter 6 | wall seconds 4 | ciphertext | tag 16

The version is 0x81, or 0x82 if the packet is addressed to one member.
"""

import hashlib
import math
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from roost.gossip.protocol.wire import Rejected

KEY_BYTES = 32
BOOT_BYTES = 12
MAX_KEYS = 8  # a rotation needs two
MAX_BOOTS = 8_192  # enough for all members and their recent restarts
WINDOW = 4_096  # replay window in packets: 1 minute of one sender's traffic, more than a TCP stream can lag behind datagrams
SKEW_S = 30.0

_VERSION = 0x81
_VERSION_WITH_RECIPIENT = 0x82
_HEAD = struct.Struct(">B4s12sHII")  # version, key id, boot, counter (high, low), wall seconds
_TAG_BYTES = 16
SEAL_BYTES = _HEAD.size + _TAG_BYTES
_MAX_COUNTER = 2**48 - 1
_WHOLE_WINDOW = (1 << WINDOW) - 1


def key_id(key: bytes) -> bytes:
    """Return a 4-byte ID for a key that reveals nothing about the key."""
    return hashlib.sha256(b"roost gossip key id" + key).digest()[:4]


class _SenderBoot:
    """The replay protection and decryption state for one run (boot) of a peer process: the packet counters seen, and its ciphers."""

    __slots__ = ("_highest", "_seen", "ciphers", "last_seen_at")

    def __init__(self) -> None:
        self._highest = 0
        self._seen = 0  # bit i: counter _highest - i was seen
        self.ciphers: dict[bytes, AESGCM] = {}
        self.last_seen_at = 0.0

    def is_fresh(self, counter: int) -> bool:
        behind = self._highest - counter
        return behind < 0 or (behind < WINDOW and not self._seen >> behind & 1)

    def mark(self, counter: int) -> None:
        ahead = counter - self._highest
        if ahead > 0:
            self._seen = ((self._seen << min(ahead, WINDOW)) | 1) & _WHOLE_WINDOW
            self._highest = counter
        else:
            self._seen |= 1 << -ahead


class Keyring:
    """Encrypts and decrypts gossip packets, and rejects replays.

    `boot` is 12 random bytes, new for each process. Adding `wall_offset_s` to a method's `now` gives wall-clock time. `name` is this
    member's name, and `began_at` is the wall-clock time at which the process started.
    """

    def __init__(
        self,
        keys: tuple[bytes, ...],
        *,
        cluster: str,
        boot: bytes,
        wall_offset_s: float,
        name: str,
        began_at: float = -math.inf,
    ) -> None:
        if len(boot) != BOOT_BYTES:
            raise ValueError(f"boot must have {BOOT_BYTES} bytes")
        self._cluster = cluster.encode()
        self._boot = boot
        self.wall_offset_s = wall_offset_s
        self._name = name
        self._began_at = began_at
        self._keys: dict[bytes, bytes] = {}
        self._boots: dict[bytes, _SenderBoot] = {}  # least recently seen first
        self._counter = 0
        self.set_keys(keys)

    # --- key management ---

    def set_keys(self, keys: tuple[bytes, ...]) -> None:
        """Accept exactly these keys and encrypt with the first. Raises ValueError without changing anything."""
        if not 1 <= len(keys) <= MAX_KEYS:
            raise ValueError(f"a keyring holds 1-{MAX_KEYS} keys")
        if any(len(key) != KEY_BYTES for key in keys):
            raise ValueError(f"a key must have {KEY_BYTES} bytes")
        ring = {key_id(key): key for key in keys}
        if len(ring) != len(set(keys)):
            raise ValueError("two keys have the same ID; generate another key")
        self._keys = ring
        self._sealer = self._derive(keys[0], self._boot)
        self._sealer_id = key_id(keys[0])
        for boot in self._boots.values():
            boot.ciphers = {known: cipher for known, cipher in boot.ciphers.items() if known in ring}

    def install(self, key: bytes) -> None:
        """Also accept packets encrypted with `key`."""
        self.set_keys((*dict.fromkeys((*self.keys, key)),))

    def use(self, key: bytes) -> None:
        """Encrypt with an installed key from now on."""
        if key not in self.keys:
            raise ValueError("install the key everywhere before it is used")
        self.set_keys((*dict.fromkeys((key, *self.keys)),))

    def remove(self, key: bytes) -> None:
        """Stop accepting packets encrypted with `key`."""
        if key == self.keys[0]:
            raise ValueError("the key is in use; use another one first")
        self.set_keys(tuple(known for known in self.keys if known != key))

    @property
    def keys(self) -> tuple[bytes, ...]:
        return tuple(self._keys.values())

    @property
    def boots(self) -> int:
        return len(self._boots)

    # --- encryption ---

    def seal(self, plain: bytes, kind: bytes, now: float, to: str = "") -> bytes:
        """Encrypt `plain` and authenticate `kind` (datagram or stream) with it. If `to` is set, only that member accepts the packet."""
        self._counter += 1
        if self._counter > _MAX_COUNTER:
            raise OverflowError("a process may encrypt at most 2**48 packets; restart it")
        high, low = divmod(self._counter, 2**32)
        wall = int(now + self.wall_offset_s) & 0xFFFF_FFFF
        head = _HEAD.pack(_VERSION_WITH_RECIPIENT if to else _VERSION, self._sealer_id, self._boot, high, low, wall)
        return head + self._sealer.encrypt(_nonce(self._counter), plain, head + kind + self._cluster + _recipient_suffix(to))

    def open(self, sealed: bytes, kind: bytes, now: float) -> bytes:
        """Decrypt a gossip packet.

        Raises Rejected with the reason `malformed`, `version`, `wrong_key`, `skewed` (timestamp), `replayed` or `crowded` (too many
        senders).
        """
        if len(sealed) < SEAL_BYTES:
            raise Rejected("malformed")
        version, name, boot_id, high, low, sent_at = _HEAD.unpack_from(sealed)
        key = self._keys.get(name)
        if version not in (_VERSION, _VERSION_WITH_RECIPIENT):
            raise Rejected("version")
        if key is None:
            raise Rejected("wrong_key")
        wall = now + self.wall_offset_s
        if abs(wall - sent_at) > SKEW_S:
            raise Rejected("skewed")
        counter = high << 32 | low
        known = self._boots.get(boot_id)
        if sent_at <= self._began_at or (known is not None and not known.is_fresh(counter)):
            raise Rejected("replayed")
        boot = known or _SenderBoot()
        cipher = boot.ciphers.get(name) or self._derive(key, boot_id)
        head, to = sealed[: _HEAD.size], self._name if version == _VERSION_WITH_RECIPIENT else ""
        try:
            plain = cipher.decrypt(_nonce(counter), sealed[_HEAD.size :], head + kind + self._cluster + _recipient_suffix(to))
        except InvalidTag:
            raise Rejected("wrong_key") from None
        boot.ciphers[name] = cipher
        self._remember(boot_id, boot, wall)
        boot.mark(counter)
        return plain

    def _remember(self, boot_id: bytes, boot: _SenderBoot, wall: float) -> None:
        """Remember which packets a peer process has sent, so that replays can be rejected.

        A full table evicts the least recently seen process. Raises Rejected if that process's packets could still be replayed.
        """
        if self._boots.pop(boot_id, None) is None and len(self._boots) >= MAX_BOOTS:
            least_recent = next(iter(self._boots))
            if wall - self._boots[least_recent].last_seen_at <= 2 * SKEW_S:
                raise Rejected("crowded")
            del self._boots[least_recent]
        boot.last_seen_at = wall
        self._boots[boot_id] = boot

    def _derive(self, key: bytes, boot: bytes) -> AESGCM:
        subkey = HKDF(algorithm=hashes.SHA256(), length=KEY_BYTES, salt=boot, info=b"roost gossip seal").derive(key)
        return AESGCM(subkey)

    def __repr__(self) -> str:
        return f"<Keyring {len(self._keys)} keys, sealing with {self._sealer_id.hex()}, {self.boots} boots>"


def _recipient_suffix(to: str) -> bytes:
    """Encode the recipient's name for the AES-GCM associated data. A NUL, which no name contains, separates it from the cluster name."""
    return b"\0" + to.encode() if to else b""


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "big")
