"""Make private the Python servers that cannot do that themselves. Python imports this at its start, from PYTHONPATH.

Each change gives meaning to an argument that the server would otherwise reject, so a server that misses this file does not start open.
It runs in the server's own Python, which may be older and lacks Roost.
"""

from __future__ import annotations

import importlib
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

KEY_FLAG = "--api-key-from-env"
KEY_VARIABLE = "SGLANG_API_KEY"
SOCKET_SUFFIX = ".sock"


def pass_key(arguments: list[str]) -> None:
    """Replace KEY_FLAG with SGLang's own flag. Other users can read a process's command line, but not its `sys.argv`."""
    key, position = os.environ.get(KEY_VARIABLE), arguments.index(KEY_FLAG)
    arguments[position : position + 1] = [f"--api-key={key}"] if key else []


def accept_socket_as_host() -> None:
    """Have uvicorn listen on a Unix socket if its host is the path of one."""
    config = importlib.import_module("uvicorn").Config
    initialize = config.__init__

    def with_socket(self: Any, *arguments: object, **options: object) -> None:
        initialize(self, *arguments, **options)
        if str(self.host).endswith(SOCKET_SUFFIX):
            self.uds = self.host

    config.__init__ = with_socket


def main() -> None:
    """Change what this process's arguments ask for, and then run the `sitecustomize` that this one hides."""
    if KEY_FLAG in sys.argv and "sglang" in " ".join(getattr(sys, "orig_argv", ["sglang"])):
        pass_key(sys.argv)
    if any(word.endswith(SOCKET_SUFFIX) for word in sys.argv):
        with suppress(ImportError):  # a wrapper's Python may lack it
            accept_socket_as_host()
    sys.path[:] = [folder for folder in sys.path if Path(folder) != Path(__file__).parent]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError:
        sys.modules[__name__] = own


if __name__ == "sitecustomize":
    main()
