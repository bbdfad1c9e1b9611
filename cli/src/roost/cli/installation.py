"""Find out how Roost was installed, and build the shell commands that add extras or packages to that installation.

A command always names the source that Roost came from. Roost is not on PyPI, where its name could belong to anyone.
"""

import importlib.metadata
import importlib.util
import json
import re
import shlex
import sys
import tomllib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

DISTRIBUTION: Final = "roost-serving"
UNKNOWN_SOURCE: Final = "PATH_TO_CLONE_OR_WHEEL"

_UNREADABLE: Final = (OSError, ValueError, LookupError, TypeError, AttributeError)  # installers' files may be missing or change format


class Installer(Enum):
    """The program that manages Roost's Python environment."""

    PIP = "pip"
    OUTSIDE_PIP = "pip, from outside an environment that lacks pip"
    UV_PIP = "uv pip"
    UV_TOOL = "uv tool"
    PIPX = "pipx"


@dataclass(frozen=True, slots=True)
class Installation:
    """How Roost was installed: by which tool, for which Python, and from which path or URL (`source`)."""

    installer: Installer
    python: str
    source: str = UNKNOWN_SOURCE
    is_editable: bool = False
    # uv tool and pipx forget earlier extras and packages unless a new install command repeats them.
    extras: frozenset[str] = frozenset()
    companions: tuple[str, ...] = ()  # the packages of uv's --with

    def command_for_extras(self, extras: Iterable[str]) -> str:
        """Return the command that adds these extras of Roost."""
        wanted = f"[{','.join(sorted(self.extras.union(extras)))}]"
        requirement = f"{DISTRIBUTION}{wanted} @ {self.source}" if "://" in self.source else f"{self.source}{wanted}"
        arguments = ["--editable", requirement] if self.is_editable else [requirement]
        if self.installer is Installer.UV_TOOL:
            return shlex.join(["uv", "tool", "install", *arguments, *(f"--with={package}" for package in self.companions)])
        if self.installer is Installer.PIPX:
            return shlex.join(["pipx", "install", "--force", *arguments])
        return shlex.join([*self._pip_install(), *arguments])

    def command_for_package(self, package: str) -> str:
        """Return the command that quietly installs a third-party package beside Roost."""
        return shlex.join([*self.install_command(), "--quiet", package])

    def install_command(self) -> list[str]:
        """Return the start of a command that takes pip's arguments, and installs beside Roost."""
        return ["pipx", "runpip", DISTRIBUTION, "install"] if self.installer is Installer.PIPX else self._pip_install()

    def _pip_install(self) -> list[str]:
        if self.installer in (Installer.UV_PIP, Installer.UV_TOOL):
            return ["uv", "pip", "install", "--python", self.python]
        if self.installer is Installer.OUTSIDE_PIP:
            return ["pip", "--python", self.python, "install"]
        return [self.python, "-m", "pip", "install"]


def this_installation() -> Installation:
    """Describe the running copy of Roost, from the files that its installer left in the Python environment."""
    direct_url = made_by = ""
    with suppress(importlib.metadata.PackageNotFoundError):
        distribution = importlib.metadata.distribution(DISTRIBUTION)
        direct_url, made_by = distribution.read_text("direct_url.json") or "", distribution.read_text("INSTALLER") or ""
    source, is_editable = source_of(direct_url)
    with suppress(*_UNREADABLE):
        listed = tomllib.loads(Path(sys.prefix, "uv-receipt.toml").read_text("utf-8"))["tool"]["requirements"]
        extras = frozenset(extra for each in listed if each["name"] == DISTRIBUTION for extra in each.get("extras", ()))
        companions = tuple(_uv_requirement(each) for each in listed if each["name"] != DISTRIBUTION)
        return Installation(Installer.UV_TOOL, sys.executable, source, is_editable, extras, companions)
    with suppress(*_UNREADABLE):
        requirement = json.loads(Path(sys.prefix, "pipx_metadata.json").read_text("utf-8"))["main_package"]["package_or_url"]
        extras = frozenset(re.findall(r"[\w-]+", ",".join(re.findall(r"\[([\w, -]+)\]", requirement))))
        return Installation(Installer.PIPX, sys.executable, source, is_editable, extras)
    without_pip = Installer.UV_PIP if made_by.strip() == "uv" else Installer.OUTSIDE_PIP
    return Installation(Installer.PIP if importlib.util.find_spec("pip") else without_pip, sys.executable, source, is_editable)


def source_of(direct_url: str) -> tuple[str, bool]:
    """Return where Roost was installed from (a path or URL), and whether the install is editable.

    `direct_url` is the content of direct_url.json (PEP 610). A repository URL includes the installed commit. The source is UNKNOWN_SOURCE
    if the content is invalid or the path no longer exists.
    """
    with suppress(*_UNREADABLE):
        record = json.loads(direct_url)
        url, fragment = record["url"], f"#subdirectory={record['subdirectory']}" if "subdirectory" in record else ""
        if repository := record.get("vcs_info"):
            return f"{repository['vcs']}+{url}@{repository['commit_id']}{fragment}", False
        if not url.startswith("file:"):
            return url + fragment, False
        if (path := Path(unquote(urlsplit(url).path))).exists():
            return str(path), bool(record.get("dir_info", {}).get("editable"))
    return UNKNOWN_SOURCE, False


def _uv_requirement(entry: dict[str, str]) -> str:
    """Convert an entry of uv-receipt.toml to a pip requirement string, keeping its path, URL or Git source."""
    name = entry["name"] + (f"[{','.join(entry['extras'])}]" if "extras" in entry else "")
    if "git" in entry:
        return f"{name} @ git+{re.sub(r'[?](rev|tag|branch)=', '@', entry['git'])}"
    place = next((entry[key] for key in ("url", "path", "directory", "editable") if key in entry), "")
    return f"{name} @ {place}" if place else name + entry.get("specifier", "")
