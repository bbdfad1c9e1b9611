"""The console's sign-in link, for where the kernel cannot say whose browser is calling: in a container, or under WSL."""

import os
import platform
import sys
from pathlib import Path
from typing import Final

from roost.infra.auth.token_file import TokenFile
from roost.infra.process.addresses import is_loopback_host

SIGN_IN_FILE: Final = "console.token"  # in a gateway's state folder


def sign_in_link(console_url: str, state_dir: Path) -> str:
    """Return the link for the gateway with this state folder. Browsers do not send a URL's fragment. Raises CannotStart."""
    if prints_to_journal():
        return f"{console_url} (sign in with the token in {state_dir / SIGN_IN_FILE})"
    return f"{console_url}#token={TokenFile(state_dir / SIGN_IN_FILE).read().decode()}"


def prints_to_journal() -> bool:
    """Return whether stdout is systemd's journal, which other users may read and which therefore must not receive a token."""
    if (journal := os.environ.get("JOURNAL_STREAM")) is None:
        return False
    output = os.fstat(sys.stdout.fileno())
    return journal == f"{output.st_dev}:{output.st_ino}"


def needs_sign_in(console_host: str) -> bool:
    """Return whether the owner's browser may call from outside this kernel: from another machine, a container's host, or Windows."""
    return not is_loopback_host(console_host) or "microsoft" in platform.release().lower()
