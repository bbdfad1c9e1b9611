"""A real PostgreSQL server of the tests' own, on loopback."""

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

_SEARCH_PATH = os.pathsep.join([*map(str, sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)), os.environ.get("PATH", "")])
INITDB, POSTGRES = (shutil.which(program, path=_SEARCH_PATH) for program in ("initdb", "postgres"))
NEEDS_POSTGRES = pytest.mark.skipif(not (INITDB and POSTGRES), reason="PostgreSQL is not installed (Debian: apt install postgresql)")


class Postgres:
    """`stop` and `start` make an outage."""

    def __init__(self, folder):
        self.port, self._folder, self._process = free_port(), folder, None
        self._user = {"user": "nobody"} if os.geteuid() == 0 else {}  # it refuses to run as root
        if self._user:
            os.chown(folder, pwd.getpwnam("nobody").pw_uid, -1)
        command = [INITDB, "--pgdata", folder / "data", "--username=roost", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=HANG_TIMEOUT_S, **self._user)

    def url(self, name):
        return f"postgresql://roost@127.0.0.1:{self.port}/{name}"

    def start(self):
        self._spawn()
        eventually(self._answers)

    def _spawn(self):
        flags = ["-D", self._folder / "data", "-p", str(self.port), "-h", "127.0.0.1", "-k", ""]
        self._process = subprocess.Popen([POSTGRES, *flags], cwd=self._folder, stderr=subprocess.DEVNULL, **self._user)

    def _answers(self):
        if self._process.poll() is not None:  # a process of the crashed server still held its port or memory
            self._spawn()
        try:
            psycopg.connect(self.url("postgres")).close()
        except psycopg.OperationalError:
            return False
        return True

    def stop(self):
        """Stop as a crash would."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(HANG_TIMEOUT_S)

    def new_database(self):
        """Create an empty database, and return its URL."""
        name = f"roost_{secrets.token_hex(4)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return self.url(name)


@contextmanager
def running_postgres():
    with tempfile.TemporaryDirectory(prefix="roost-postgres-") as folder:
        server = Postgres(Path(folder))
        server.start()
        try:
            yield server
        finally:
            server.stop()
