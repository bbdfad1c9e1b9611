"""Parse the --database setting. No error quotes it, because it may have a password."""

import re
from pathlib import Path
from typing import Final

from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError
lazy from psycopg import ProgrammingError  # takes 0.1 s to import, and SQLite does not need it
lazy from psycopg.conninfo import conninfo_to_dict

from roost.infra.process.startup import CannotStart

SETTING: Final = "database (--database, ROOST_COORDINATOR_DATABASE)"
_DRIVER: Final = "postgresql+psycopg"
_URL: Final = re.compile(r"postgres(?:ql)?(?:\+psycopg)?://", re.IGNORECASE)
_NOT_A_PATH: Final = re.compile(r"\w+\s*=|postgres(?:ql)?(?::|//)|[^/]*:[^/]*@", re.IGNORECASE)
_NETWORK_FILE_SYSTEMS: Final = ("nfs", "cifs", "smb", "ceph", "lustre", "gpfs", "beegfs", "fuse.sshfs", "fuse.glusterfs")


def parse_location(location: str) -> Path | URL:
    """Return a SQLite file's path, or the URL for any form that libpq takes. Raises CannotStart."""
    location = location.strip()  # a Kubernetes Secret often ends with a newline
    if scheme := _URL.match(location):
        return _postgresql_url("postgresql://" + location[scheme.end() :])
    if location.startswith("sqlite:///") and (name := make_url(location).database) not in (None, "", ":memory:"):
        return Path(name or "").expanduser().absolute()
    if "://" in location or (_NOT_A_PATH.match(location) and not Path(location[:200]).exists()):
        return _parse_with_libpq(location)
    return Path(location).expanduser().absolute()


def _postgresql_url(location: str) -> URL:
    try:
        url = make_url(location)  # unlike libpq, it takes a password with a plain % or /
    except ArgumentError, ValueError:
        return _parse_with_libpq(location)
    return _parse_with_libpq(location) if re.search(r"[,%]", url.host or "") else url.set(drivername=_DRIVER)


def _parse_with_libpq(location: str) -> URL:
    try:
        fields = {name: str(value) for name, value in conninfo_to_dict(location).items()}
    except ProgrammingError, ValueError:
        fields = {}
    if not fields or not re.fullmatch(r"[0-9,]*", fields.get("port", "")):
        raise CannotStart(f"{SETTING}: must be the path of a SQLite file, or postgresql://USER:PASSWORD@HOST:PORT/NAME")
    if (port := fields.get("port", "")).isdigit() and (hosts := fields.get("host", "").count(",") + 1) > 1:
        fields["port"] = ",".join([port] * hosts)  # SQLAlchemy wants one for each host
    return URL.create(_DRIVER, query=fields)


def network_file_system(path: Path, mounts: str) -> str:
    """Return the type of the file system that has `path` if it is on a network, else "". `mounts` is the text of /proc/self/mounts."""
    rows = (line.split() for line in mounts.splitlines())
    kinds = {Path(row[1].replace("\\040", " ")): row[2] for row in rows if len(row) > 2}
    kind = next((kinds[folder] for folder in path.parents if folder in kinds), "")
    return kind if kind.startswith(_NETWORK_FILE_SYSTEMS) else ""
