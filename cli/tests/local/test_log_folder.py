"""The default log folder of `roost up`."""

import os
import stat
import tempfile
from pathlib import Path

import pytest

from roost.cli.local.lifecycle import make_log_dir


def log_dir(tmpdir: str) -> Path:
    """Return the log folder that is created with this TMPDIR and no umask."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", tmpdir)
        patch.setattr(tempfile, "tempdir", None)  # tempfile caches its first choice
        umask = os.umask(0)
        try:
            return make_log_dir(None)
        finally:
            os.umask(umask)


def test_the_folder_is_in_tmpdir_and_private(tmp_path: Path) -> None:
    made = log_dir(str(tmp_path))
    assert made.parent == tmp_path
    assert stat.S_IMODE(made.stat().st_mode) == 0o700


@pytest.mark.parametrize("tmpdir", ["", "/no/such/folder", "/proc", "/" + "long/" * 900, "/dev/null"])
def test_an_unusable_tmpdir_is_skipped(tmpdir: str) -> None:
    made = log_dir(tmpdir)
    try:
        assert made.is_dir()
        assert made.parent == Path(tempfile.gettempdir()).resolve()
    finally:
        made.rmdir()
