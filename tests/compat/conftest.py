import socket

import pytest
from stored_releases import FIXTURES, private_copy


@pytest.fixture
def stored(tmp_path):
    """Copy the fixtures, because opening them writes to them."""
    return private_copy(FIXTURES, tmp_path / "stored")


@pytest.fixture(scope="module")
def dead_address():
    """Hold a port that refuses every connection."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"
