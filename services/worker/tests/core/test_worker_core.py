"""The worker's core, tested with scripted histories of events and expected effects."""

from pathlib import Path

import pytest
from core_player import CorePlayer
from histories import check_history, histories_of

HISTORIES = histories_of(Path(__file__).parent / "histories")


@pytest.mark.parametrize("path", HISTORIES, ids=lambda path: path.stem)
def test_the_core_emits_the_effects_in_its_history_file(path: Path) -> None:
    check_history(path, CorePlayer().play)


def test_history_files_exist() -> None:
    assert len(HISTORIES) >= 8
