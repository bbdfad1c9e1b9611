"""Catalogue files as editors write them, and as operators change them."""

import os
from pathlib import Path

import pytest

from roost.infra.catalogue_file import MAX_CATALOGUE_BYTES, CatalogueChanges, CatalogueFile, read_catalogue, truncate_names
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
from roost.scheduler.inputs import CatalogueChanged
from roost.scheduler_driver.catalogue import SchedulerCatalogue


def entry(name: str, size: str = "40MB") -> str:
    return f'[models."{name}"]\nengine = "simulated"\nsource = "published"\nsize = "{size}"\n'


TEXT = "# \U0001f680 models \u2028 here\n" + entry("größe")


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        b"\xfe\xff" + TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace("\n", "\n\t").encode(),
        TEXT.rstrip().encode(),
    ],
    ids=["utf-8", "byte-order-mark", "utf-16", "utf-16-be", "crlf", "cr", "tabs", "no-last-newline"],
)
def test_a_catalogue_is_read_as_editors_write_it(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "my models.toml"
    path.write_bytes(content)
    assert read_catalogue(path, "X").names == ("größe",)


def test_the_home_folder_may_be_written_as_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "models.toml").write_text(entry("a"))
    assert read_catalogue(Path("~/models.toml"), "X").names == ("a",)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"a = 1\n\nb = '\xe4'\n", r"models\.toml line 3: is not UTF-8; save it as UTF-8"),
        (b"\xff\xfea", r"models\.toml line 1: is not UTF-8"),
        (b"\xef\xbb\xbf[models.a]\r\nengine = 'steam'\r\n", r"models\.toml line 2: .*steam"),
    ],
)
def test_an_unreadable_file_is_reported_with_its_line(tmp_path: Path, content: bytes, words: str) -> None:
    path = tmp_path / "models.toml"
    path.write_bytes(content)
    with pytest.raises(CannotStart, match=words):
        read_catalogue(path, "X")


@pytest.mark.parametrize("name", ["none.toml", ".", "~nobody-of-that-name/models.toml"])
def test_a_path_that_is_not_a_file_is_reported_with_the_setting(tmp_path: Path, name: str) -> None:
    with pytest.raises(CannotStart, match=r"models \(--models, ROOST_X_MODELS\): "):
        read_catalogue(tmp_path / name if not name.startswith("~") else Path(name), "ROOST_X_MODELS")


@pytest.mark.parametrize("content", ["endless", b"GGUF" * (MAX_CATALOGUE_BYTES // 4 + 1)], ids=["a-device", "a-model"])
def test_an_oversized_catalogue_is_not_read_to_its_end(tmp_path: Path, content: bytes | str) -> None:
    path = tmp_path / "models.toml"
    if isinstance(content, str):
        path.symlink_to("/dev/zero")
    else:
        path.write_bytes(content)
    with pytest.raises(CannotStart, match=str(MAX_CATALOGUE_BYTES)):
        read_catalogue(path, "X")


def test_a_changed_file_is_compared_by_name(tmp_path: Path) -> None:
    path = tmp_path / "models.toml"
    path.write_text(entry("a") + entry("b") + entry("c"))
    file = CatalogueFile(path, "X")
    path.write_text(entry("b", "41MB") + entry("c") + entry("d"))
    found, changes = file.read()
    assert changes == CatalogueChanges(added=("d",), removed=("a",), changed=("b",))
    assert len(file.catalogue) == 3
    file.apply(found)
    assert list(file.catalogue.names) == ["b", "c", "d"]
    assert file.catalogue.get("b").size_bytes == 41_000_000
    assert not file.read()[1]
    assert not CatalogueFile(path, "X").read()[1]


def test_a_model_quantized_from_a_changed_entry_counts_as_changed(tmp_path: Path) -> None:
    path = tmp_path / "models.toml"
    small = '[models.small]\nsource = "quantize:large:Q8_0"\n\n'
    path.write_text(f'{small}[models.large]\nsource = "path:/a.gguf"\n')
    file = CatalogueFile(path, "X")
    path.write_text(f'{small}[models.large]\nsource = "path:/b.gguf"\n')
    assert file.read()[1] == CatalogueChanges(changed=("large", "small"))


def test_a_file_that_is_still_being_written_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "models.toml"
    path.write_text(entry("a") + entry("b"))
    file = CatalogueFile(path, "X")
    path.write_text("")
    assert not file.has_changed()
    path.write_text(entry("a"))
    assert not file.has_changed()
    path.write_text(entry("a") + entry("b", "50MB"))
    assert [file.has_changed(), file.has_changed()] == [False, True]
    assert file.read()[1] == CatalogueChanges(changed=("b",))
    assert not file.has_changed()


@pytest.mark.parametrize(("written", "why"), [("[models.a\n", "line 1"), ("", "empty")])
def test_a_mistake_in_a_changed_file_changes_nothing(tmp_path: Path, written: str, why: str) -> None:
    path = tmp_path / "models.toml"
    path.write_text(entry("a"))
    file = CatalogueFile(path, "X")
    path.write_text(written)
    with pytest.raises(CannotStart, match=why):
        file.read()
    assert file.catalogue.names == ("a",)


def test_a_catalogue_that_came_by_a_pipe_is_kept() -> None:
    """As `--models <(envsubst < models.toml)` gives it."""
    read_end, write_end = os.pipe()
    try:
        with os.fdopen(write_end, "w") as written:
            written.write(entry("a"))
        file = CatalogueFile(Path(f"/dev/fd/{read_end}"), "X")
        assert not file.has_changed()
        with pytest.raises(CannotStart, match="pipe"):
            file.read()
    finally:
        os.close(read_end)
    assert file.catalogue.names == ("a",)


def test_a_long_list_of_names_is_abbreviated() -> None:
    assert truncate_names(["a", "b"]) == ["a", "b"]
    assert truncate_names(map(str, range(9)), limit=2) == ["0", "1", "and 7 more"]


async def test_the_scheduler_is_notified_when_a_models_replica_schedule_starts(tmp_path: Path) -> None:
    path, now = tmp_path / "models.toml", [0.0]
    notifications: list[CatalogueChanged] = []
    path.write_text(entry("a") + 'min_copies = 2\nkeep_warm = ["* 1-2 * * *"]\n')
    catalogue = SchedulerCatalogue(path, "X", on_change=notifications.append, log=get_logger(), wall=lambda: now[0])
    for hour in (0, 1, 2, 3):
        now[0] = hour * 3600.0
        if await catalogue.is_due():
            await catalogue()
    assert [[model.min_copies for model in each.catalogue] for each in notifications] == [[2], [0]]
