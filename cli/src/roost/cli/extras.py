"""Detect missing optional dependencies and give the command that installs them, instead of failing with a traceback."""

import importlib.util
from collections.abc import Mapping
from typing import Final

from roost.infra.process.deployment import is_in_image
lazy from roost.cli.installation import this_installation  # would slow down every start

_CONTAINERS: Final = {"worker-1": {"worker", "llamacpp"}, "coordinator": {"coordinator"}}  # and their extras

# Each component is probed by packages that only its extra installs.
_SERVICE: Final = ("grpc_health", "grpc_reflection", "grpc_status", "prometheus_client", "pydantic_settings")
_REQUIREMENTS: Final[Mapping[str, tuple[str, tuple[str, ...]]]] = frozendict(
    {
        "roost.cli.app": ("cli", ("cryptography", "grpc_health", "rich", "tomlkit", "typer", "yaml")),
        "roost.coordinator": ("coordinator", (*_SERVICE, "psycopg", "sqlalchemy")),
        "roost.gossip": ("gossip", (*_SERVICE, "cryptography")),
        "roost.gateway": ("gateway", (*_SERVICE, "httptools", "msgspec", "starlette", "uvicorn", "uvloop")),
        "roost.worker": ("worker", (*_SERVICE, "aiohttp", "huggingface_hub", "msgspec", "pynvml", "uvloop")),
        "roost.worker.engines.llama_server": ("llamacpp", ("gguf", "xllamacpp")),
        "roost.cli.simulate": ("sim", ("matplotlib", "scipy")),
        "roost.lab.experiments": ("sim", ("matplotlib", "scipy")),
    }
)


def missing_extra(package: str) -> str | None:
    """Return the pip extra that must be installed before `package` can run, or None if nothing is missing. Imports nothing."""
    extra, needs = _REQUIREMENTS[package]
    return extra if any(importlib.util.find_spec(name) is None for name in needs) else None


def missing_extras_message(extras: set[str]) -> str:
    """Return the error for missing extras. Its last line is the command that adds them to this installation."""
    for service, has in _CONTAINERS.items():
        if extras <= has and is_in_image():
            return f"roost: this command needs another container. Under Compose, run:\n  docker compose exec {service} roost ..."
    command = this_installation().command_for_extras(extras)
    return f"roost: missing the extras [{','.join(sorted(extras))}]. To add them, run:\n  {command}"


def with_package_installed(package: str, command: str) -> str:
    """Return the shell `command`, prefixed with an install command for the Python `package` if that package is missing."""
    return command if importlib.util.find_spec(package) else f"{this_installation().command_for_package(package)} && {command}"
