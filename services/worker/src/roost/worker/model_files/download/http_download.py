"""Download files over HTTP, resuming after a broken connection or a killed process."""
# ruff: noqa: ASYNC240 - a download has its event loop to itself

import errno
import json
import os
import shutil
import sys
import time
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp

from roost.cluster.errors import message_of
from roost.cluster.sizes import format_size
from roost.infra.http.client import HttpClient, check_status
from roost.worker.model_files.download.hub_access import rate_limit_s
from roost.worker.model_files.fetch_job import CONFINED_VARIABLE
from roost.worker.redirects import RedirectRefused, source_client

MAX_ATTEMPTS: Final = 5  # consecutive attempts without progress
FIRST_PAUSE_S: Final = 0.1  # each further pause is 4 times longer; together they outlast a server restart
MAX_RATE_LIMIT_S: Final = 900.0  # the longest total wait for a rate limit; the hub's limits reset every 5 minutes


class DownloadFailed(Exception):
    """The source did not deliver the file, or the disk is too full for it."""


class Unconvertible(DownloadFailed):
    """The hub repository holds a model that Roost cannot convert to GGUF."""


class _RateLimited(aiohttp.ClientError):
    def __init__(self, headers: Mapping[str, str]) -> None:
        super().__init__("the server returned 429 Too Many Requests")
        self.headers = headers


def emit_json(**what: str | int) -> None:
    """Print one JSON line of progress or results. Downloads run in a child process, and the worker reads its stdout."""
    sys.stdout.write(f"{json.dumps(what)}\n")
    sys.stdout.flush()


class RateLimit:
    """Pauses a download after each HTTP 429 for the delay that the server requests, up to a total of MAX_RATE_LIMIT_S seconds."""

    def __init__(self) -> None:
        self._waited_s = 0

    def wait(self, headers: Mapping[str, str], default_s: int = 0) -> bool:
        """Sleep as long as a 429 response's Retry-After or RateLimit header asks, else `default_s`. Return whether it slept.

        Raises DownloadFailed if the waits would add up to more than MAX_RATE_LIMIT_S.
        """
        seconds = rate_limit_s(headers, default_s)
        self._waited_s += seconds
        if self._waited_s > MAX_RATE_LIMIT_S:
            raise DownloadFailed(f"the server's rate limit (429) lasts {seconds} s more; retry then, or use a token (HF_TOKEN_PATH)")
        for second in range(seconds):  # a line each second shows the parent process that this is no stall
            emit_json(status="" if second else f"waiting {seconds} s for the server's rate limit")
            time.sleep(1)
        return seconds > 0


def check_disk_space(folder: Path, size_bytes: int, *, existing_bytes: int = 0) -> None:
    """Raise DownloadFailed if the rest of the download does not fit on the disk."""
    free = shutil.disk_usage(folder).free
    if size_bytes - existing_bytes > free:
        emit_json(needs=size_bytes - existing_bytes)  # the worker may free that, and start again
        raise DownloadFailed(f"it needs {format_size(size_bytes - existing_bytes)} but only {format_size(free)} are free in {folder}")


def is_confined() -> bool:
    """Return whether this process downloads a confined model."""
    return bool(os.environ.get(CONFINED_VARIABLE))


def fetch_file(url: str, path: Path, timeout_s: float, headers: Mapping[str, str]) -> None:
    """Download `url` to `path` with retries, resuming a partial file. Raises DownloadFailed, OSError."""
    client = source_client(url, timeout_s, headers, is_confined=is_confined())
    failures, rate_limit = 0, RateLimit()
    while True:
        existing = path.stat().st_size if path.exists() else 0
        try:
            if client.run_blocking(_fetch_rest(client, url, path, existing)):
                return
        except (RedirectRefused, aiohttp.InvalidURL) as error:
            raise DownloadFailed(str(error)) from error
        except aiohttp.ClientError as error:
            if isinstance(error, _RateLimited) and rate_limit.wait(error.headers):
                continue
            failures = 1 if path.exists() and path.stat().st_size > existing else failures + 1
            if failures == MAX_ATTEMPTS:
                raise DownloadFailed(f"{url}: {message_of(error)}") from error
            time.sleep(FIRST_PAUSE_S * 4 ** (failures - 1))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            received = path.stat().st_size
            path.unlink()  # do not leave the disk full
            raise DownloadFailed(
                f"{url}: the disk of {path.parent} is full; removed the partial download of {format_size(received)}"
            ) from error


async def _fetch_rest(client: HttpClient, url: str, path: Path, existing: int) -> bool:
    """Download the rest of the file, or restart if it changed on the server. Return whether it is complete.

    Raises aiohttp.ClientError, DownloadFailed.
    """
    version = path.with_name(f"{path.name}.version")  # the partial file's ETag or Last-Modified
    known = version.read_text(encoding="latin-1") if existing and version.exists() else ""
    headers = {
        **({"Range": f"bytes={existing}-"} if existing else {}),
        **({"If-Range": known} if known else {}),
    }
    async with await client.send("GET", url, headers=headers, is_raw=True) as response:
        if response.status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            if response.headers.get("content-range", "").endswith(f"/{existing}"):
                return True
            path.unlink()
            return False
        if response.status == HTTPStatus.TOO_MANY_REQUESTS:
            raise _RateLimited(response.headers)
        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR or response.status == HTTPStatus.REQUEST_TIMEOUT:
            check_status(response)
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise DownloadFailed(f"{url}: the server returned {response.status} {response.reason}")
        if response.status == HTTPStatus.PARTIAL_CONTENT and not response.headers.get("content-range", "").startswith(f"bytes {existing}-"):
            path.unlink()  # some caches return a different range than requested
            return False
        if response.status != HTTPStatus.PARTIAL_CONTENT:
            existing = 0
            version.write_text(_version(response.headers), "latin-1", "replace")
        size = existing + int(response.headers.get("content-length", 0))
        emit_json(size=size)
        check_disk_space(path.parent, size, existing_bytes=existing)
        with path.open("ab" if existing else "wb") as file:
            async for block in response.content.iter_any():
                file.write(block)
    return True


def _version(headers: Mapping[str, str]) -> str:
    """Return the validator for If-Range: a strong ETag, else Last-Modified, else ""."""
    tag = str(headers.get("etag", ""))
    return tag if tag.startswith('"') else str(headers.get("last-modified", ""))
