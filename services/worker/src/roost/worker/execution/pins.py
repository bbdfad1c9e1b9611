"""Remember which models an operator has pinned on this worker, in a file of its state folder."""

import asyncio
import json
import threading
from pathlib import Path
from typing import Final

from roost.cluster.replica import ModelOrReplica, Replica, replicas_from_wire, replicas_to_wire
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

VERSION: Final = 1

log = get_logger()


def pins_file(folder: Path, node_id: str) -> Path:
    """Return the file for a worker's --node-id, which may be empty. Workers with names can share a state folder, as in Compose."""
    return folder / (f"pins-{node_id}.json" if node_id else "pins.json")


class SavedPins:
    """The `replicas` that should be loaded and pinned, whether or not they are now. Without a `file`, nothing is saved.

    A file that cannot be read counts as empty. The first change renames it to end in `.unreadable`.
    """

    def __init__(self, file: Path | None = None) -> None:
        self.replicas: frozenset[Replica] = frozenset()
        self._file = file
        self._is_unreadable = False
        self._writing = threading.Lock()
        try:
            if self._file is not None:
                self.replicas = _parse(self._file.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            pass
        except (OSError, ValueError, RecursionError) as error:
            self._is_unreadable = True
            log.warning("pins_not_read", file=str(self._file), why=str(error), fix="pin the models again with `roost load MODEL --pin`")
        self._saved = self.replicas

    def add(self, replica: Replica) -> None:
        self.replicas |= {replica}

    def discard(self, name: ModelOrReplica) -> None:
        """Remove the pins of all of a model's replicas, or of one."""
        self.replicas = frozenset(each for each in self.replicas if name not in (each, each.model))

    async def save(self) -> None:
        """Write any change to disk. A failure is logged, and the pins still hold until the worker stops."""
        if self._file is not None and (self._writing.locked() or self.replicas != self._saved):
            await asyncio.to_thread(self._write, self._file)

    def _write(self, file: Path) -> None:
        with self._writing:
            replicas = self.replicas
            try:
                make_folder(file.parent, PRIVATE_FOLDER)
                if self._is_unreadable and file.exists():
                    file.replace(file.with_suffix(".unreadable"))
                self._is_unreadable = False
                replace_file(file, json.dumps({"version": VERSION, "models": replicas_to_wire(sorted(replicas))}).encode())
            except OSError as error:
                log.warning("pins_not_saved", file=str(file), why=str(error), fix="give the worker a writable --state-dir")
            else:
                self._saved = replicas


def _parse(content: bytes) -> frozenset[Replica]:
    match json.loads(content):
        case {"version": version, "models": list(names)} if version == VERSION and all(isinstance(name, str) for name in names):
            return frozenset(replicas_from_wire(names))
    raise ValueError(f"it is not version {VERSION} of a list of pins")
