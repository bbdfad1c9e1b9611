import pytest
from postgres import NEEDS_POSTGRES, running_postgres


@pytest.fixture(scope="module")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=NEEDS_POSTGRES)])
def database(request, tmp_path):
    """The location of an empty database of each kind."""
    return str(tmp_path / "roost.db") if request.param == "sqlite" else request.getfixturevalue("postgres").new_database()
