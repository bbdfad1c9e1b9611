import pytest
from stored_releases import FIXTURES, private_copy


@pytest.fixture
def stored(tmp_path):
    """Copy the fixtures, because opening them writes to them."""
    return private_copy(FIXTURES, tmp_path / "stored")


@pytest.fixture(params=sorted(path.name for path in FIXTURES.iterdir() if path.is_dir()))
def release(request):
    return request.param
