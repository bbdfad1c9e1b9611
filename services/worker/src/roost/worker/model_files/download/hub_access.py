"""The address and the token of the Hugging Face hub, and the error for a source that cannot be read."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.redaction import without_secrets

TIMEOUT_S: Final = 10.0
_RESET: Final = re.compile(r"\bt=(\d{1,9})")  # in the RateLimit header: seconds until the limit resets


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


def hub_headers(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the header with the token, which is found as huggingface_hub does. That takes 1 s to import.

    httpx drops the header on a redirect to another host.
    """
    home = environment.get("HF_HOME") or f"{environment.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    token = environment.get("HF_TOKEN") or environment.get("HUGGING_FACE_HUB_TOKEN", "")
    with suppress(OSError, ValueError, RuntimeError):
        token = token or Path(environment.get("HF_TOKEN_PATH") or f"{home}/token").expanduser().read_text()
    return {"Authorization": f"Bearer {token}"} if (token := "".join(token.split())) else {}
