"""Extract the manual's examples for HTTP clients and proxies, and install the tools that they need."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Never

import pytest
from local_cluster import clean_environment

ROOT = Path(__file__).parents[2]
_PAGES = "".join((ROOT / f"docs/{page}.md").read_text("utf-8") for page in ("call/http", "call/proxies", "reference/integrations"))
EXAMPLES = dict(re.findall(r"<!-- example: (\S+) -->\n```\w+\n(.*?)```", _PAGES, re.DOTALL))
_PORT = re.compile(r"(127\.0\.0\.1(?::|, port_value: ))(\d+)")


def example(name: str, ports: Mapping[str, int]) -> str:
    """Return the named example with its ports replaced."""
    return _PORT.sub(lambda found: f"{found[1]}{ports[found[2]]}", EXAMPLES[name])


def missing(what: str) -> Never:
    """Skip the test because a tool is missing, or fail it in CI."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"{what} must be installed here")
    pytest.skip(f"{what} is not installed")


def need(*tools: str) -> None:
    if lacking := [tool for tool in tools if shutil.which(tool) is None]:
        missing(", ".join(lacking))


def install(folder: Path, package: str) -> Path:
    """Install a package into a new virtual environment and return its bin folder."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    if subprocess.run([ROOT / "scripts/install.sh", folder, package], env=clean_environment(), check=False).returncode:
        missing(package)
    return folder / "bin"
