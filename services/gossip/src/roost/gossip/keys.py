"""Read the key file and rotate gossip keys at runtime.

A key file has one base64-encoded 32-byte key per line. The first key encrypts. Lines that start with # are comments.
"""

import base64
import contextlib
import secrets
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.gossip.wire.keyring import KEY_BYTES, MAX_KEYS, Keyring, key_id
from roost.infra.files import Version, check_private, create_private, replace_file, state_home, version_of
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import Logger

MAX_FILE_BYTES = 64 * 1024


def read_key_file(path: Path) -> tuple[bytes, ...]:
    """Return the file's keys, the encryption key first. Raises CannotStart with the file and line, but never the key."""
    try:
        check_private(path, "key_file (--key-file, ROOST_GOSSIP_KEY_FILE):")
        with path.open("rb") as file:
            lines = decoded(file.read(MAX_FILE_BYTES)).splitlines()
    except (OSError, UnicodeError) as error:
        raise CannotStart(f"key_file (--key-file, ROOST_GOSSIP_KEY_FILE): {path} cannot be read: {error}") from error
    keys = tuple(_key(line, f"{path} line {number}") for number, line in enumerate(lines, 1) if line.strip() and line[:1] != "#")
    if not 1 <= len(set(keys)) <= MAX_KEYS:
        raise CannotStart(f"key_file (--key-file, ROOST_GOSSIP_KEY_FILE): {path} has {len(set(keys))} keys; it must have 1-{MAX_KEYS}")
    return tuple(dict.fromkeys(keys))


def own_key_file() -> Path:
    """Return the key file that this user's sidecars share, and make it if it is missing. Raises CannotStart."""
    path = state_home() / "gossip.keys"
    try:
        create_private(path, base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode())
    except OSError as error:
        raise CannotStart(f"the gossip key {path} cannot be made: {error.strerror}; name another file with --key-file") from error
    return path


def _key(line: str, where: str) -> bytes:
    try:
        key = base64.b64decode(line.strip(), validate=True)
    except ValueError as error:  # also covers non-ASCII text
        raise CannotStart(f"{where}: is not base64; create a key with: roost keys generate") from error
    if len(key) != KEY_BYTES:
        raise CannotStart(f"{where}: a key must have {KEY_BYTES} bytes (got {len(key)}); create one with: roost keys generate")
    return key


class Keys:
    """Rotates the gossip encryption keys in `ring` and saves them to the key file. `ring` is None if gossip is not encrypted."""

    def __init__(self, ring: Keyring | None, path: Path | None, log: Logger) -> None:
        self._ring = ring
        self._path = path
        self._log = log
        self._version: Version | None = None  # the file may have changed since `ring` was read

    def reload(self) -> None:
        """Take the keys of the key file if it has been replaced, as it is when a machine is removed. An invalid file changes nothing."""
        if self._ring is None or self._path is None or (version := version_of(self._path)) in (None, self._version):
            return
        self._version = version
        try:
            keys = read_key_file(self._path)
            if keys != self._ring.keys:
                self._ring.set_keys(keys)
                self._log.info("keys_reloaded", key_ids=self.names())
        except (CannotStart, ValueError) as error:
            self._log.warning("keys_not_reloaded", why=str(error))

    def names(self) -> list[str]:
        """Return the IDs of the installed keys. The first one encrypts."""
        return [] if self._ring is None else [key_id(key).hex() for key in self._ring.keys]

    def install(self, key: bytes) -> tuple[str, bool]:
        """Add `key` for decrypting gossip. Return its ID and whether the change could be saved to the key file. Raises InvalidField."""
        ring = self._require_keyring()
        with _as_invalid_field("key"):
            ring.install(key)
        return key_id(key).hex(), self._save_and_log("key_installed", key)

    def use(self, name: str) -> bool:
        """Encrypt gossip with the key whose ID is `name`. Return whether the change could be saved to the key file. Raises InvalidField."""
        ring, key = self._require_keyring(), self._find(name)
        with _as_invalid_field("key_id"):
            ring.use(key)
        return self._save_and_log("key_in_use", key)

    def remove(self, name: str) -> bool:
        """Remove the gossip key whose ID is `name`. Return whether the change could be saved to the key file. Raises InvalidField."""
        ring, key = self._require_keyring(), self._find(name)
        with _as_invalid_field("key_id"):
            ring.remove(key)
        return self._save_and_log("key_removed", key)

    def _require_keyring(self) -> Keyring:
        if self._ring is None:
            raise InvalidField("key", "this cluster is not encrypted; start its sidecars with --key-file")
        return self._ring

    def _find(self, name: str) -> bytes:
        for key in self._require_keyring().keys:
            if key_id(key).hex() == name:
                return key
        raise InvalidField("key_id", f"is not installed on this sidecar (got {name[:16]!r}); roost keys list shows the installed keys")

    def _save_and_log(self, event: str, key: bytes) -> bool:
        saved = self._save(self._require_keyring().keys)
        self._log.info(event, key_id=key_id(key).hex(), saved=saved)
        return saved

    def _save(self, keys: Sequence[bytes]) -> bool:
        """Replace the key file atomically. If it is not writable, log a warning and return False."""
        if self._path is None:
            return False
        text = "".join(f"{base64.b64encode(key).decode()}\n" for key in keys)
        try:
            path = self._path.resolve()  # replace a symlink's target, not the symlink
            replace_file(path, text, stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)  # keep the mode, minus access for others
        except OSError as error:
            self._log.warning("key_file_not_written", path=str(self._path), why=error.strerror)
            return False
        return True


@contextlib.contextmanager
def _as_invalid_field(field: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise InvalidField(field, str(error)) from error
