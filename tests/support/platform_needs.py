"""Marks for tests that need something that Linux has and macOS lacks."""

import sys
from pathlib import Path

import pytest

NEEDS_DEV_FULL = pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device here that is always full")
NEEDS_SECOND_LOOPBACK = pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2")
