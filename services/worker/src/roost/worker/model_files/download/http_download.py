"""Download files over HTTP, resuming after a broken connection or a killed process."""

import errno
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import httpx

from roost.cluster.errors import message_of
from roost.cluster.sizes import format_size
from roost.worker.model_files.download.hub_access import rate_limit_s
from roost.worker.model_files.fetch_job import CONFINED_VARIABLE
from roost.worker.redirects import RedirectRefused, redirect_hooks

MAX_ATTEMPTS: Final = 5  # consecutive attempts without progress
FIRST_PAUSE_S: Final = 0.1  # each further pause is 4 times longer; together they outlast a server restart
MAX_RATE_LIMIT_S: Final = 900.0  # the longest total wait for a rate limit; the hub's limits reset every 5 minutes
_BUSY: Final = (httpx.codes.REQUEST_TIMEOUT, httpx.codes.TOO_MANY_REQUESTS)


class DownloadFailed(Exception):
    """The source did not deliver the file, or the disk is too full for it."""


class Unconvertible(DownloadFailed):
    """The hub repository holds a model that Roost cannot convert to GGUF."""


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


def request_hooks(url: str) -> list[Callable[[httpx.Request], None]]:
    """Return the hooks that limit the redirects from `url`, if this process downloads a confined model."""
    return redirect_hooks(url, is_confined=bool(os.environ.get(CONFINED_VARIABLE)))


def download_client(url: str, timeout_s: float, headers: Mapping[str, str] | None = None) -> httpx.Client:
    """Create a client for `url` that follows the redirects which the model may take."""
    return httpx.Client(headers=headers, follow_redirects=True, timeout=timeout_s, event_hooks={"request": request_hooks(url)})


def fetch_file(client: httpx.Client, url: str, path: Path) -> None:
    """Download `url` to `path` with retries, resuming a partial file. Raises DownloadFailed, OSError."""
    failures, rate_limit = 0, RateLimit()
    while True:
        existing = path.stat().st_size if path.exists() else 0
        try:
            if _fetch_rest(client, url, path, existing):
                return
        except RedirectRefused as error:
            raise DownloadFailed(str(error)) from error
        except httpx.HTTPError as error:
            response = error.response if isinstance(error, httpx.HTTPStatusError) else None
            if response is not None and response.status_code == httpx.codes.TOO_MANY_REQUESTS and rate_limit.wait(response.headers):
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


def _fetch_rest(client: httpx.Client, url: str, path: Path, existing: int) -> bool:
    """Download the rest of the file, or restart if it changed on the server. Return whether it is complete.

    Raises httpx.HTTPError, DownloadFailed.
    """
    version = path.with_name(f"{path.name}.version")  # the partial file's ETag or Last-Modified
    known = version.read_text(encoding="latin-1") if existing and version.exists() else ""
    headers = {
        "Accept-Encoding": "identity",
        **({"Range": f"bytes={existing}-"} if existing else {}),
        **({"If-Range": known} if known else {}),
    }
    with client.stream("GET", url, headers=headers) as response:
        if response.status_code == httpx.codes.REQUESTED_RANGE_NOT_SATISFIABLE:
            if response.headers.get("content-range", "").endswith(f"/{existing}"):
                return True
            path.unlink()
            return False
        if response.status_code >= httpx.codes.INTERNAL_SERVER_ERROR or response.status_code in _BUSY:
            response.raise_for_status()
        if not response.is_success:
            raise DownloadFailed(f"{url}: the server returned {response.status_code} {response.reason_phrase}")
        if response.status_code == httpx.codes.PARTIAL_CONTENT and not response.headers.get("content-range", "").startswith(
            f"bytes {existing}-"
        ):
            path.unlink()  # some caches return a different range than requested
            return False
        if response.status_code != httpx.codes.PARTIAL_CONTENT:
            existing = 0
            version.write_text(_version(response.headers), encoding="latin-1")
        size = existing + int(response.headers.get("content-length", 0))
        emit_json(size=size)
        check_disk_space(path.parent, size, existing_bytes=existing)
        with path.open("ab" if existing else "wb") as file:
            for block in response.iter_raw():
                file.write(block)
    return True


def _version(headers: httpx.Headers) -> str:
    """Return the validator for If-Range: a strong ETag, else Last-Modified, else ""."""
    tag = str(headers.get("etag", ""))
    return tag if tag.startswith('"') else str(headers.get("last-modified", ""))
