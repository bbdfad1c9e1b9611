"""`roost up` and `roost serve` keep the database that their state folder last used."""

import asyncio
from types import SimpleNamespace

import pytest

from roost.cli.local import state_database
from roost.cli.local.process_specs import ClusterOptions, cluster_processes
from roost.cli.local.serve_settings import ServeOptions, serve_settings
from roost.cli.local.state_database import DATABASE_VARIABLE, LOCATION_FILE, choose_database, remember_database
from roost.cluster.errors import InvalidField
from roost.v1.admin_pb2 import GetConfigStatusResponse

URL = "postgresql://roost:hunter2@db.test/roost"


def of_up(folder):
    coordinator = cluster_processes(ClusterOptions(1, "127.0.0.1", 9000, 8000, None, state_dir=str(folder)))[0]
    assert "hunter2" not in repr(coordinator)
    return dict(coordinator.environment)[DATABASE_VARIABLE]


def of_serve(folder):
    return serve_settings(ServeOptions(state_dir=folder, port=0)).coordinator.database


@pytest.mark.parametrize("database_of", [of_up, of_serve])
def test_the_variable_overrides_the_remembered_database_which_overrides_the_folders_own(database_of, tmp_path, monkeypatch):
    assert database_of(tmp_path) == str(tmp_path / "roost.db")
    remember_database(tmp_path, URL)
    assert database_of(tmp_path) == URL
    monkeypatch.setenv(DATABASE_VARIABLE, f"{URL}2")
    assert database_of(tmp_path) == f"{URL}2"


@pytest.mark.parametrize("given", ["mine.db", "./mine.db", "sqlite:///mine.db", "~/mine.db"])
def test_a_relative_file_is_the_same_from_another_directory(given, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    remember_database(tmp_path / "state", choose_database(tmp_path / "state", given))
    monkeypatch.chdir("/")
    assert choose_database(tmp_path / "state") == str(tmp_path / "mine.db")


def test_a_folders_own_database_moves_with_it(tmp_path):
    for location in (URL, str(tmp_path / "old/roost.db")):
        remember_database(tmp_path / "old", location)
    assert choose_database((tmp_path / "old").rename(tmp_path / "new")) == str(tmp_path / "new/roost.db")


@pytest.mark.parametrize("content", ["", "[]", f'{{"version": 2, "location": "{URL}"}}', '{"version": 1, "location": ""}'])
def test_an_unreadable_note_is_an_error_until_the_database_is_named_again(content, tmp_path):
    (tmp_path / LOCATION_FILE).write_text(content)
    with pytest.raises(InvalidField) as caught:
        choose_database(tmp_path)
    assert "hunter2" not in str(caught.value)
    remember_database(tmp_path, choose_database(tmp_path, URL))
    assert choose_database(tmp_path) == URL


async def test_a_database_is_remembered_only_once_the_coordinator_has_read_it(tmp_path, monkeypatch):
    async def status():
        assert choose_database(tmp_path) != URL
        assert checked.is_set() == (len(answers) == 1)  # only after the problem was printed
        return GetConfigStatusResponse(database="postgresql", **answers.pop(0))

    answers = [{}, {"problem": "connection timeout expired"}, {"identity": "a", "revision": 1}]
    checked = asyncio.Event()
    monkeypatch.setattr(state_database, "POLL_S", 0)
    await state_database.remember_once_used(SimpleNamespace(admin=SimpleNamespace(status=status)), tmp_path, URL, checked)
    assert (choose_database(tmp_path), answers) == (URL, [])


async def test_an_empty_database_is_remembered_only_once_the_gateway_follows_it(tmp_path, monkeypatch):
    async def status():
        assert choose_database(tmp_path) != URL
        return GetConfigStatusResponse(identity="a", subscribers=subscribers.pop(0))

    gateway = {"subscriber": {"role": "gateway"}, "is_connected": True}
    subscribers = [[], [gateway | {"is_refusing": True}], [gateway]]
    monkeypatch.setattr(state_database, "POLL_S", 0)
    await state_database.remember_once_used(SimpleNamespace(admin=SimpleNamespace(status=status)), tmp_path, URL)
    assert (choose_database(tmp_path), subscribers) == (URL, [])
