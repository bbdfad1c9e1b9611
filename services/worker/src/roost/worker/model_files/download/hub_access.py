"""The Hugging Face hub's addresses, token and file lists. This does not import huggingface_hub, which takes 1 s."""

import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

import aiohttp
from yarl import URL

from roost.cluster.errors import message_of
from roost.cluster.models.sources import HubFile
from roost.cluster.redaction import without_secrets
from roost.infra.http.client import HttpClient, Reply
from roost.worker.redirects import source_client

TIMEOUT_S: Final = 10.0
MAX_PAGES: Final = 20  # of 1,000 files each
_RESET: Final = re.compile(r"\bt=(\d{1,9})")  # in the RateLimit header: seconds until the limit resets

WaitOut = Callable[[Mapping[str, str], int], bool]  # gets a 429's headers and a default in seconds, and returns whether it has waited


class Uninspected(Exception):
    """A source could not be read. `is_invalid`: it is at fault itself, so that another worker would not do better."""

    def __init__(self, why: str, *, is_invalid: bool = False) -> None:
        super().__init__(without_secrets(why))
        self.is_invalid = is_invalid


def is_offline(environment: Mapping[str, str]) -> bool:
    """Return whether the user has told the Hugging Face libraries to stay off the network."""
    return (environment.get("HF_HUB_OFFLINE") or environment.get("TRANSFORMERS_OFFLINE", "")).upper() in ("1", "ON", "YES", "TRUE")


def rate_limit_s(headers: Mapping[str, str], default_s: int) -> int:
    """Return how long a 429 response's Retry-After or RateLimit header asks to wait."""
    if (after := headers.get("retry-after", "")).isdecimal():
        return int(after) + 1
    reset = _RESET.search(headers.get("ratelimit", ""))
    return int(reset[1]) + 1 if reset else default_s


def hub_url(environment: Mapping[str, str], path: str) -> str:
    """Return the URL of a path on the hub or its mirror."""
    return f"{(environment.get('HF_ENDPOINT') or 'https://huggingface.co').rstrip('/')}/{path}"


def file_url(environment: Mapping[str, str], file: HubFile) -> str:
    """Return the URL of a file's content."""
    return hub_url(environment, f"{file.repository}/resolve/{quote(file.revision, safe='')}/{quote(file.path)}")


def hub_headers(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the header with the token, which is found as huggingface_hub does.

    The client drops the header on a redirect to another host.
    """
    home = environment.get("HF_HOME") or f"{environment.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    token = environment.get("HF_TOKEN") or environment.get("HUGGING_FACE_HUB_TOKEN", "")
    with suppress(OSError, ValueError, RuntimeError):
        token = token or Path(environment.get("HF_TOKEN_PATH") or f"{home}/token").expanduser().read_text()
    return {"Authorization": f"Bearer {token}"} if (token := "".join(token.split())) else {}


def list_repository(
    file: HubFile,
    environment: Mapping[str, str],
    timeout_s: float = TIMEOUT_S,
    *,
    headers: Mapping[str, str] | None = None,
    is_confined: bool = True,
    wait: WaitOut | None = None,
) -> dict[str, int]:
    """Return the size of each file in a repository. Without `wait`, wait out rate limits for `timeout_s`. Blocks. Raises Uninspected."""
    if is_offline(environment):
        raise Uninspected(f"the files of hf:{file.repository} cannot be listed while HF_HUB_OFFLINE is set")
    first = hub_url(environment, f"api/models/{file.repository}/tree/{quote(file.revision, safe='')}")
    query, sizes = "recursive=true", dict[str, int]()
    client = source_client(first, timeout_s, headers or hub_headers(environment), is_confined=is_confined)
    wait = wait or partial(_wait_until, time.monotonic() + timeout_s)
    try:
        for _ in range(MAX_PAGES):
            # Only the query of a next page is used, so the token stays with this host.
            reply = _get(client, f"{first}?{query}", wait)
            if reply.status in (401, 403, 404):
                raise Uninspected(f"hf:{file.repository} does not exist, or needs a token (HF_TOKEN, where Roost runs)", is_invalid=True)
            sizes |= {str(each["path"]): int(each["size"]) for each in reply.json() if each["type"] == "file"}
            if "next" not in reply.response.links:
                break
            query = URL(reply.response.links["next"]["url"]).raw_query_string
    except (aiohttp.ClientError, OSError, ValueError, LookupError, TypeError) as error:
        raise Uninspected(
            f"the files of hf:{file.repository} cannot be listed at {hub_url(environment, '')} (HF_ENDPOINT): {message_of(error)}"
        ) from error
    return sizes


def _get(client: HttpClient, url: str, wait: WaitOut) -> Reply:
    """Send a request, and again after each rate limit that `wait` has waited out."""
    pause_s = 1
    while (reply := client.call_blocking("GET", url)).status == 429 and wait(reply.response.headers, pause_s):
        pause_s *= 2
    return reply


def _wait_until(deadline: float, headers: Mapping[str, str], default_s: int) -> bool:
    wait_s = rate_limit_s(headers, default_s)
    if time.monotonic() + wait_s > deadline:
        return False
    time.sleep(wait_s)
    return True
