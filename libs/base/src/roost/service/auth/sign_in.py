"""The console's sign-in link, for where the kernel cannot say whose browser is calling: in a container, or under WSL."""

from __future__ import annotations

import platform
from pathlib import Path
from typing import Final

from roost.service.auth.token_file import TokenFile
from roost.service.process.addresses import is_loopback_host

SIGN_IN_FILE: Final = "console.token"  # in a gateway's state folder


def sign_in_link(console_url: str, state_dir: Path) -> str:
    """Return the link for the gateway with this state folder. Browsers do not send a URL's fragment. Raises CannotStart."""
    return f"{console_url}#token={TokenFile(state_dir / SIGN_IN_FILE).read().decode()}"


def needs_sign_in(console_host: str) -> bool:
    """Return whether the owner's browser may call from outside this kernel: from another machine, a container's host, or Windows."""
    return not is_loopback_host(console_host) or "microsoft" in platform.release().lower()
