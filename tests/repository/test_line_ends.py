"""A checkout on Windows, where Git usually converts line ends to CRLF, has the same bytes as any other."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LINES = b"#!/bin/sh\nexit\n"
MIXED_LINES = b"one\r\ntwo\n"


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_autocrlf_changes_neither_scripts_nor_fixtures(tmp_path, monkeypatch):
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # in a Git hook, these name the real repository
        monkeypatch.delenv(name, raising=False)
    executed = ("deploy/docker/certificates.sh", "scripts/compile_cores.py", ".ci/run", "Makefile", "Dockerfile", ".env.example")
    files = dict.fromkeys(executed, LINES) | {"tests/compat/fixtures/a/routes": LINES, "tests/compat/fixtures/a/trace.csv": MIXED_LINES}
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    shutil.copy(ROOT / ".gitattributes", tmp_path)

    for words in (["init"], ["add", "--force", "."], ["checkout-index", "--all", "--prefix=checkout/"]):
        subprocess.run(["git", "-c", "core.autocrlf=true", *words], cwd=tmp_path, check=True)

    assert {name: (tmp_path / "checkout" / name).read_bytes() for name in files} == files
