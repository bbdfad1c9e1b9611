"""Remember across a restart or a crash which servers could sleep, in a file of the worker's state folder."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from roost.cluster.replica import Replica, replicas_from_wire, replicas_to_wire
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

VERSION: Final = 1

log = get_logger()


class FormerSleepers:
    """The file of the worker with this --node-id. Without a `folder`, nothing is saved. The methods block, and only log errors."""

    def __init__(self, folder: Path | None, node_id: str) -> None:
        self._file = None if folder is None else folder / (f"sleepers-{node_id}.json" if node_id else "sleepers.json")

    def read(self) -> dict[Replica, bool]:
        """Return whether each server was awake. The awake ones come first, and each kind is in the order of `write`."""
        if self._file is None:
            return {}
        try:
            match json.loads(self._file.read_bytes()):
                case {"version": version, "awake": list(awake), "asleep": list(asleep)} if version == VERSION:
                    if all(isinstance(each, str) for each in awake + asleep):
                        return dict.fromkeys(replicas_from_wire(awake), True) | dict.fromkeys(replicas_from_wire(asleep), False)
            why = f"it is not version {VERSION} of a list of sleepers"
        except FileNotFoundError, NotADirectoryError:
            return {}
        except (OSError, ValueError, RecursionError) as error:
            why = str(error)
        log.warning("former_sleepers_not_read", file=str(self._file), why=why)
        return {}

    def write(self, servers: Mapping[Replica, bool]) -> None:
        """Save whether each server is awake."""
        if self._file is None:
            return
        awake = replicas_to_wire([replica for replica, is_awake in servers.items() if is_awake])
        asleep = replicas_to_wire([replica for replica, is_awake in servers.items() if not is_awake])
        try:
            make_folder(self._file.parent, PRIVATE_FOLDER)
            replace_file(self._file, json.dumps({"version": VERSION, "awake": awake, "asleep": asleep}).encode())
        except OSError as error:
            log.warning("former_sleepers_not_saved", file=str(self._file), why=str(error), fix="give the worker a writable --state-dir")
