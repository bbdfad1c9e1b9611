import shutil
from pathlib import Path

import pytest

FIXTURES = Path(__file__).parent / "fixtures"


@pytest.fixture
def stored(tmp_path):
    """Copy the fixtures: git keeps no private file modes, and opening a model cache writes to it."""
    folder = shutil.copytree(FIXTURES, tmp_path / "stored")
    for path in folder.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return folder


@pytest.fixture(params=sorted(path.name for path in FIXTURES.iterdir() if path.is_dir()))
def release(request):
    return request.param
