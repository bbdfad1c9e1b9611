"""The private state folders of `roost init` and `roost join`: saved settings, the list of tokens and machines, and the audit log."""

import datetime as dt
import json
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from pydantic import BaseModel, ValidationError
lazy from filelock import lock_descriptor

from roost.cli.certificates import AUTHORITY, SECRET_MODE
from roost.cli.enrolment.join_token import pin_of
from roost.cli.enrolment.messages import EnrolmentGrant, JsonRecord
from roost.cli.enrolment.registry import NodeRegistry
from roost.cluster.errors import InvalidField
from roost.infra.files import PRIVATE, PRIVATE_FOLDER, locked, make_folder, open_file, replace_file

AUTHORITY_FILE: Final = f"{AUTHORITY}.pem"
GOSSIP_KEYS_FILE: Final = "gossip.keys"
AUDIT_FILE: Final = "audit.jsonl"
LOG_FOLDER: Final = "logs"


class WorkerFlags(JsonRecord):
    """Flags that the user passed through to the worker, and the directory against which their relative paths resolve."""

    words: tuple[str, ...] = ()
    directory: str = "/"


class FirstMachineConfig(JsonRecord):
    """The saved settings of `roost init`. `hosts` are this machine's names and addresses, with the preferred one first."""

    name: str
    hosts: tuple[str, ...]
    port: int
    coordinator_port: int
    gateway_port: int
    gossip_port: int
    sidecar_port: int
    certificate_lifetime_s: float
    has_sidecars: bool = False
    has_worker: bool = False
    models: str = ""
    tenants: str = ""
    worker_flags: WorkerFlags = WorkerFlags()
    address_origin: str = ""  # of the first host: "detected", "own" (stated, and this machine has had it), "other", or "" if not known
    services: tuple[str, ...] = ()  # under Compose, this machine's containers, whose names no other machine may take


class JoinedMachineConfig(JsonRecord):
    """The settings that `roost join` saves for later restarts. The join token is never saved.

    - `server_host`, `server_port`: the address of the machine that runs `roost init`.
    - `advertise`: the --advertise values; empty if this machine's address is detected automatically.
    - `hosts`: the names and addresses in the current certificate.
    - `grant`: the cluster's response to the latest join or certificate renewal.
    - `own_host`: this machine's address when it was last detected or stated. Behind NAT, `hosts` has a placeholder instead.
    """

    name: str
    server_host: str
    server_port: int
    advertise: tuple[str, ...]
    hosts: tuple[str, ...]
    worker_flags: WorkerFlags
    grant: EnrolmentGrant
    own_host: str = ""  # missing before 0.6.0

    @property
    def detected_host(self) -> str:
        return self.own_host or self.hosts[0]


@dataclass(frozen=True, slots=True)
class StateFolder:
    """An owner-only folder with one machine's keys, certificates and settings."""

    path: Path

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Create the folder if needed, and lock it against a second `roost init` or `roost join`. Raises InvalidField or OSError."""
        make_folder(self.path, PRIVATE_FOLDER)
        if self.path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise InvalidField("dir", f"{self.path} will hold private keys, but others can write to it; run chmod 700 on it")
        with ExitStack() as stack:
            try:
                stack.enter_context(locked(self.path / "running.lock"))
            except BlockingIOError:
                raise InvalidField("dir", f"another roost process is running from {self.path}; stop it, or choose another --dir") from None
            yield

    def read[Model: BaseModel](self, name: str, kind: type[Model]) -> Model | None:
        """Parse a JSON file of the folder, or return None if the file is missing. Raises InvalidField if the file is damaged."""
        try:
            return kind.model_validate_json((self.path / name).read_bytes())
        except FileNotFoundError:
            return None
        except ValidationError as error:
            raise InvalidField("dir", f"{self.path / name} is damaged ({first_problem(error)}); restore it from a backup") from error

    def write(self, name: str, value: BaseModel) -> None:
        """Replace a JSON file of the folder atomically."""
        replace_file(self.path / name, f"{value.model_dump_json(indent=2)}\n", SECRET_MODE)

    def authority(self) -> x509.Certificate:
        """Read the cluster's CA certificate. Raises InvalidField or OSError."""
        try:
            return x509.load_pem_x509_certificate((self.path / AUTHORITY_FILE).read_bytes())
        except ValueError as error:
            raise InvalidField("dir", f"{self.path / AUTHORITY_FILE} is damaged; restore it from a backup") from error

    def pin(self) -> str:
        """Return the hash that identifies the cluster's CA in join tokens."""
        return pin_of(self.authority())

    @contextmanager
    def registry(self) -> Iterator[NodeRegistry]:
        """Open the cluster's list of join tokens and member machines for editing, under a file lock.

        Changes are saved when the `with` block ends without an exception.
        """
        with os.fdopen(open_file(self.path / "registry.lock", os.O_WRONLY, SECRET_MODE), "w") as lock:
            lock_descriptor(lock.fileno())
            registry = self.read("registry.json", NodeRegistry) or NodeRegistry()
            before = registry.model_dump_json()
            yield registry
            if registry.model_dump_json() != before:
                self.write("registry.json", registry)

    def audit(self, event: str, **fields: object) -> None:
        """Append one JSON line to the audit log. Raises OSError, so that an action that cannot be audited does not take effect."""
        line = json.dumps({"event": event, **fields, "timestamp": dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")})
        with os.fdopen(open_file(self.path / AUDIT_FILE, os.O_WRONLY | os.O_APPEND, PRIVATE), "a", encoding="utf-8") as log:
            log.write(f"{line}\n")


def first_problem(error: ValidationError) -> str:
    """Describe the first invalid field of a JSON document, without quoting its value, which may be a secret."""
    details = error.errors(include_input=False)[0]
    return f"{'.'.join(map(str, details['loc'])) or 'JSON'}: {details['msg']}"
