"""The files through which the workers of one machine share its RAM: one for each worker, in a local folder that they all see.

A worker locks the first free file and writes its claims there. Its model processes inherit the lock. So its claims count until the last
of them has ended, however that happens, and nothing has to be cleaned up.

A file has a header (version, held bytes, length and CRC-32 of the rest) and the claims as JSON. It is allocated once and rewritten in
place, so a full disk stops no load. Every later version must keep that header.
"""

import fcntl
import hashlib
import itertools
import json
import os
import socket
import struct
import zlib
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from roost.cluster.replica import from_wire_name, to_wire_name
from roost.infra.process.cgroups import read_text
from roost.worker.core.cache.ram_division import HeldModel, RamClaims, Use, WaitingLoad
from roost.worker.engines.process.inherited_locks import INHERITED_LOCKS

VERSION: Final = 1
FILE_BYTES: Final = 65_536  # for about 600 models; a file grows if it must
READ_TRIES: Final = 3  # a read may overlap a write
_HEADER: Final = struct.Struct("<IQII")
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")  # the same in all containers of a machine


class RamLedger:
    """One worker's file in `folder`, and its view of the others. `ram_id` names this folder on this machine. Raises OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last: dict[int, RamClaims] = {}
        self.number, self._lock, self._file = _take_file(folder)
        self.ram_id = _identity(folder)

    def publish(self, claims: RamClaims) -> None:
        """Replace this worker's claims. If someone has removed its file, take a new one. Raises OSError."""
        if not os.fstat(self._file).st_nlink:
            taken = _take_file(self._folder)
            self.close()
            self.number, self._lock, self._file = taken
        body = _body_of(claims)
        os.pwrite(self._file, _HEADER.pack(VERSION, claims.held_bytes, len(body), zlib.crc32(body)) + body, 0)

    def read_others(self) -> tuple[list[RamClaims], bool]:
        """Return the other workers' claims, and whether all are current. A file that is being written gives its earlier ones.

        Raises OSError.
        """
        found, is_current = {}, True
        for number in sorted(int(name) for name in os.listdir(self._folder) if name.isdecimal()):  # noqa: PTH208 - it runs often
            try:
                claims = None if number == self.number else _read(self._folder / str(number), number)
            except ValueError:
                claims, is_current = self._last.get(number), False
            if claims is not None:
                found[number] = claims
        self._last = found
        return list(found.values()), is_current

    def close(self) -> None:
        """Leave the ledger. Call this once the worker's models are unloaded."""
        INHERITED_LOCKS.discard(self._lock)
        os.pwrite(self._file, bytes(_HEADER.size), 0)
        os.close(self._file)
        os.close(self._lock)


def _identity(folder: Path) -> str:
    machine = read_text(_BOOT_ID) or socket.gethostname()
    status = folder.stat()
    return hashlib.sha256(f"{machine} {status.st_dev} {status.st_ino}".encode()).hexdigest()[:12]


def _take_file(folder: Path) -> tuple[int, int, int]:
    """Return the number of a file that is now this process's, a descriptor that locks it, and one that writes it."""
    folder.mkdir(parents=True, exist_ok=True)
    number, lock = _lock_free_file(folder)
    with ExitStack() as on_failure:
        on_failure.callback(os.close, lock)
        file = os.open(folder / str(number), os.O_WRONLY)
        on_failure.callback(os.close, file)
        os.pwrite(file, bytes(FILE_BYTES), 0)
        on_failure.pop_all()
    INHERITED_LOCKS.add(lock)
    return number, lock, file


def _lock_free_file(folder: Path) -> tuple[int, int]:
    """Return the number of the first file that no process holds, and a descriptor that locks it and cannot write."""
    numbers = itertools.count(1)
    while True:
        number = next(numbers)
        descriptor = os.open(folder / str(number), os.O_RDONLY | os.O_CREAT, 0o644)
        if _try_lock(descriptor, fcntl.LOCK_EX):
            return number, descriptor
        os.close(descriptor)


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _read(path: Path, number: int) -> RamClaims | None:
    """Return a file's claims, or None if no process holds it or it is still empty. Raises ValueError if it is being written."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if _try_lock(descriptor, fcntl.LOCK_SH):
            return None
        for _ in range(READ_TRIES):
            header = os.pread(descriptor, _HEADER.size, 0).ljust(_HEADER.size, b"\0")
            version, held_bytes, length, checksum = _HEADER.unpack(header)
            if not version:
                return None
            if version > VERSION:  # a newer worker's, during an upgrade
                return RamClaims(number, "a newer worker", 0.0, (HeldModel("its models", held_bytes, Use.FIXED),))
            body = os.pread(descriptor, length, _HEADER.size)
            if zlib.crc32(body) == checksum:
                return _claims_of(body, number)
    finally:
        os.close(descriptor)
    raise ValueError(f"{path} is being written")


def _body_of(claims: RamClaims) -> bytes:
    rows = [each._replace(name=to_wire_name(each.name)) for each in claims.models]
    if (load := claims.load) is not None:
        load = load._replace(name=to_wire_name(load.name), in_place_of=list(map(to_wire_name, load.in_place_of)))
    return json.dumps([claims.worker, claims.published_at, rows, load]).encode()


def _claims_of(body: bytes, number: int) -> RamClaims:
    worker, published_at, rows, load = json.loads(body)
    models = tuple(HeldModel(from_wire_name(name), size_bytes, Use(use), *rest) for name, size_bytes, use, *rest in rows)
    return RamClaims(number, worker, published_at, models, None if load is None else _load_of(*load))


def _load_of(name: str, size_bytes: int, place: float, priority: int = 0, in_place_of: Sequence[str] = ()) -> WaitingLoad:
    return WaitingLoad(from_wire_name(name), size_bytes, place, priority, [from_wire_name(each) for each in in_place_of])
