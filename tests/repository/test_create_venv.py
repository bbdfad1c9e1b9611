"""`make` keeps a .venv with a recent Python, replaces an older one, and never empties a folder through a link."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def create(folder):
    return subprocess.run([ROOT / "scripts/create_venv.sh", sys.executable, folder], capture_output=True, check=False).returncode


def older_environment(folder):
    """Its Python is a stand-in that fails the check of its version."""
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/python").write_text("#!/bin/sh\nexit 1\n")
    (folder / "bin/python").chmod(0o755)
    (folder / "package").touch()
    return folder


@pytest.mark.slow
def test_an_older_environment_is_replaced_once(tmp_path):
    folder = older_environment(tmp_path / ".venv")
    assert (create(folder), (folder / "package").exists()) == (0, False)
    (folder / "package").touch()
    assert (create(folder), (folder / "package").exists()) == (0, True)


def test_a_linked_environment_is_left_alone(tmp_path):
    target = older_environment(tmp_path / "elsewhere")
    (tmp_path / ".venv").symlink_to(target)
    assert (bool(create(tmp_path / ".venv")), (target / "package").exists()) == (True, True)
