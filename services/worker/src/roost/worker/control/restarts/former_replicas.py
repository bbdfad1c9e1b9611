"""Remember across a restart which replicas a rollout has taken away, in a file of the worker's state folder."""

import json
from collections.abc import Collection
from pathlib import Path
from typing import Final

from roost.cluster.replica import Replica, replicas_from_wire, replicas_to_wire
from roost.infra.files import PRIVATE_FOLDER, make_folder, replace_file
from roost.infra.telemetry.logs import get_logger

VERSION: Final = 1

log = get_logger()


class FormerReplicas:
    """The file of the worker with this --node-id. Workers with names can share a state folder. The methods block, and only log errors."""

    def __init__(self, folder: Path, node_id: str) -> None:
        self._file = folder / (f"replicas-{node_id}.json" if node_id else "replicas.json")

    def read(self) -> tuple[Replica, ...] | None:
        """Return the replicas, or None if the last stop was not part of a rollout."""
        try:
            match json.loads(self._file.read_bytes()):
                case {"version": version, "replicas": list(names)} if version == VERSION and all(isinstance(each, str) for each in names):
                    return replicas_from_wire(names)
            why = f"it is not version {VERSION} of a list of replicas"
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError, RecursionError) as error:
            why = str(error)
        log.warning("former_replicas_not_read", file=str(self._file), why=why)
        return None

    def write(self, replicas: Collection[Replica] | None) -> None:
        """Save the replicas, or with None remove the file."""
        try:
            if replicas is None:
                self._file.unlink(missing_ok=True)
            else:
                make_folder(self._file.parent, PRIVATE_FOLDER)
                replace_file(self._file, json.dumps({"version": VERSION, "replicas": replicas_to_wire(sorted(replicas))}).encode())
        except OSError as error:
            log.warning("former_replicas_not_saved", file=str(self._file), why=str(error), fix="give the worker a writable --state-dir")
