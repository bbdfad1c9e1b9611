"""The dependencies resolve to wheels on Linux and macOS, x86-64 and arm64, so that no install needs a compiler."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S

ROOT = Path(__file__).parents[2]
UV = Path(sys.executable).with_name("uv")
LINUX_ARM, INTEL_MAC = "aarch64-manylinux_2_28", "x86_64-apple-darwin"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not UV.exists(), reason="needs uv, which `make setup` installs")]


def resolved(platform, python, *options, extra="all"):
    """Return the version of each package in an extra. `all` contains every image's extras."""
    command = [UV, "pip", "compile", "--quiet", "--python-platform", platform, "--python-version", python, "--extra", extra, *options]
    environment = {**os.environ, "MACOSX_DEPLOYMENT_TARGET": "13.0"}
    done = subprocess.run(
        [*command, "pyproject.toml"], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return dict(re.findall(r"^(\S+)==(\S+)", done.stdout, re.MULTILINE))


@pytest.mark.parametrize(
    ("platform", "python"),  # the images have Python 3.13, and 3.11 has its own release line of cyllama
    [("x86_64-manylinux_2_28", "3.13"), (LINUX_ARM, "3.13"), (LINUX_ARM, "3.11"), (INTEL_MAC, "3.11"), ("aarch64-apple-darwin", "3.14")],
)
@pytest.mark.sweep(2)
def test_the_pinned_dependencies_have_wheels_and_only_linux_arm64_lacks_the_exact_engine(platform, python):
    found = resolved(platform, python, "--only-binary", ":all:", "--constraint", "constraints.txt")
    assert {"xllamacpp", "gguf", "ngh2", "uvloop"} <= found.keys()
    assert ("cyllama" in found) == (platform != LINUX_ARM)


def test_on_the_newest_python_only_pyyaml_lacks_a_wheel():
    """PyYAML installs without a compiler."""
    found = resolved("x86_64-manylinux_2_28", "3.15", "--only-binary", ":all:", "--no-binary", "pyyaml", "--constraint", "constraints.txt")
    assert {"numpy", "scipy", "xllamacpp"} <= found.keys()


def test_without_pins_an_intel_mac_gets_a_cryptography_that_has_a_wheel():
    chosen = resolved(INTEL_MAC, "3.13", "--no-deps", extra="cli")["cryptography"]
    assert chosen == resolved(INTEL_MAC, "3.13", "--no-deps", "--only-binary", ":all:", extra="cli")["cryptography"]
