"""Fetches files by plain HTTP, for every kind of source. What a connection or a process that broke off has left is gone on from."""

from __future__ import annotations

import errno
import json
import shutil
import sys
import time
from pathlib import Path
from typing import Final

import httpx

from roost.cluster.errors import words_of
from roost.cluster.sizes import format_size

TRIES: Final = 5  # in a row that brought nothing
FIRST_PAUSE_S: Final = 0.1  # between the first two of them; each further one is four times as long, together as long as a server's restart
_BUSY: Final = (httpx.codes.REQUEST_TIMEOUT, httpx.codes.TOO_MANY_REQUESTS)


class DownloadFailed(Exception):
    """The source does not give the file, or there is no room for it."""


def say(**what: str | int) -> None:
    """A line of JSON on stdout, for who started this process."""
    sys.stdout.write(f"{json.dumps(what)}\n")
    sys.stdout.flush()


def check_room(folder: Path, size_bytes: int, *, there_bytes: int = 0) -> None:
    """Raises Unfetchable."""
    free = shutil.disk_usage(folder).free
    if size_bytes - there_bytes > free:
        raise DownloadFailed(f"it has {format_size(size_bytes)} and {format_size(free)} are free in {folder}")


def fetch_file(client: httpx.Client, url: str, path: Path) -> None:
    """Goes on from what is there of the file. Raises Unfetchable, OSError."""
    failures = 0
    while True:
        there = path.stat().st_size if path.exists() else 0
        try:
            if _fetch_rest(client, url, path, there):
                return
        except httpx.HTTPError as error:
            failures = 1 if path.exists() and path.stat().st_size > there else failures + 1
            if failures == TRIES:
                raise DownloadFailed(f"{url}: {words_of(error)}") from error
            time.sleep(FIRST_PAUSE_S * 4 ** (failures - 1))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            came = path.stat().st_size
            path.unlink()  # others need the disk, too
            raise DownloadFailed(f"{url}: {format_size(came)} of it filled the disk of {path.parent}, and were removed again") from error


def _fetch_rest(client: httpx.Client, url: str, path: Path, there: int) -> bool:
    """Adds what is missing to the file, or begins anew with one that was changed since; whether it is whole.

    Raises httpx.HTTPError, Unfetchable.
    """
    version = path.with_name(f"{path.name}.version")  # of which the file is, by its server's words
    known = version.read_text(encoding="latin-1") if there and version.exists() else ""
    headers = {"Accept-Encoding": "identity", **({"Range": f"bytes={there}-"} if there else {}), **({"If-Range": known} if known else {})}
    with client.stream("GET", url, headers=headers) as answer:
        if answer.status_code == httpx.codes.REQUESTED_RANGE_NOT_SATISFIABLE:
            if answer.headers.get("content-range", "").endswith(f"/{there}"):
                return True
            path.unlink()
            return False
        if answer.status_code >= httpx.codes.INTERNAL_SERVER_ERROR or answer.status_code in _BUSY:
            answer.raise_for_status()
        if not answer.is_success:
            raise DownloadFailed(f"{url}: the server answered {answer.status_code} {answer.reason_phrase}")
        if answer.status_code == httpx.codes.PARTIAL_CONTENT and not answer.headers.get("content-range", "").startswith(f"bytes {there}-"):
            path.unlink()  # some caches answer with another part than was asked for
            return False
        if answer.status_code != httpx.codes.PARTIAL_CONTENT:
            there = 0
            version.write_text(_version(answer.headers), encoding="latin-1")
        size = there + int(answer.headers.get("content-length", 0))
        say(size=size)
        check_room(path.parent, size, there_bytes=there)
        with path.open("ab" if there else "wb") as file:
            for block in answer.iter_raw():
                file.write(block)
    return True


def _version(headers: httpx.Headers) -> str:
    """What a server may be asked by whether the file is still the same; empty where it tells nothing of the kind."""
    tag = str(headers.get("etag", ""))
    return tag if tag.startswith('"') else str(headers.get("last-modified", ""))
