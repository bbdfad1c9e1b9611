"""The address and the token of the Hugging Face hub, and the error for a source that cannot be read."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.redaction import without_secrets

TIMEOUT_S: Final = 10.0


class Uninspected(Exception):
    """A source could not be read. `is_invalid`: it is at fault itself, so that another worker would not do better."""

    def __init__(self, why: str, *, is_invalid: bool = False) -> None:
        super().__init__(without_secrets(why))
        self.is_invalid = is_invalid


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
