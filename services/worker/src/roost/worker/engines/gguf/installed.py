"""Check whether llama.cpp's Python package is installed.

Error messages never suggest a `pip install` of Roost's own packages, because a third party could own those names on PyPI.
"""

import importlib.util
from typing import Final

from roost.infra.gguf.architectures import ENGINE_PACKAGE

SERVER_MISSING: Final = f"the package {ENGINE_PACKAGE} is not installed here (it comes with the extra `llamacpp` of Roost)"
CONVERTING_MISSING: Final = "the package gguf is not installed here (it comes with the extra `llamacpp` of Roost)"
ADOPT_ADVICE: Final = "if another program such as Ollama can run this file, serve it through that with --adopt URL"


def has_llama_cpp() -> bool:
    """Return whether the package is installed. Imports nothing."""
    return importlib.util.find_spec(ENGINE_PACKAGE) is not None
