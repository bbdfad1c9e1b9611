"""What is missing where llama.cpp is not there: the package by its own name, for names that are like ours belong to whoever takes them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from roost.cluster.model_spec import LLAMA_SERVER, LLAMACPP

PACKAGES: Final[Mapping[str, str]] = {LLAMACPP: "cyllama", LLAMA_SERVER: "xllamacpp"}  # with a llama.cpp of its own each

MISSING: Final = "the package cyllama is not installed here (it comes with the extra `llamacpp` of Roost)"
SERVER_MISSING: Final = "the package xllamacpp is not installed here (it comes with the extra `llamacpp` of Roost)"
CONVERTING_MISSING: Final = "the package gguf is not installed here (it comes with the extra `llamacpp` of Roost)"
