"""The dependencies resolve to wheels on Linux and macOS, x86-64 and arm64, so that no install needs a compiler."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from packaging.version import Version

ROOT = Path(__file__).parents[2]
UV = Path(sys.executable).with_name("uv")
PYTHON = (ROOT / ".python-version").read_text().strip()
LINUX_ARM, INTEL_MAC = "aarch64-manylinux_2_28", "x86_64-apple-darwin"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not UV.exists(), reason="needs uv, which `make setup` installs")]


def resolved(platform, *options, extra="all"):
    """Return the version of each package in an extra. `all` contains every image's extras."""
    command = [UV, "pip", "compile", "--quiet", "--python-platform", platform, "--python-version", PYTHON, "--extra", extra, *options]
    environment = {**os.environ, "MACOSX_DEPLOYMENT_TARGET": "13.0"}
    done = subprocess.run(
        [*command, "pyproject.toml"], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return dict(re.findall(r"^(\S+)==(\S+)", done.stdout, re.MULTILINE))


@pytest.mark.parametrize("platform", ["x86_64-manylinux_2_28", LINUX_ARM, INTEL_MAC, "aarch64-apple-darwin"])
@pytest.mark.sweep(2)
def test_the_pinned_dependencies_have_wheels_and_only_linux_arm64_lacks_the_exact_engine(platform):
    found = resolved(platform, "--only-binary", ":all:", "--constraint", "constraints.txt")
    assert {"xllamacpp", "gguf", "ngh2", "uvloop"} <= found.keys()


def test_without_pins_an_intel_mac_gets_a_cryptography_that_has_a_wheel():
    chosen = resolved(INTEL_MAC, "--no-deps", extra="cli")["cryptography"]
    assert chosen == resolved(INTEL_MAC, "--no-deps", "--only-binary", ":all:", extra="cli")["cryptography"]


def test_the_oldest_allowed_grpcio_and_protobuf_accept_the_generated_code():
    oldest = resolved("x86_64-manylinux_2_28", "--no-deps", "--resolution", "lowest-direct", extra="cli")
    generated = "".join((ROOT / "libs/base/src/roost/v1" / name).read_text() for name in ("admin_pb2.py", "admin_pb2_grpc.py"))
    for package, pattern in (("protobuf", r"Protobuf Python Version: (\S+)"), ("grpcio", r"GRPC_GENERATED_VERSION = '(\S+)'")):
        assert Version(oldest[package]) >= Version(re.search(pattern, generated)[1])
