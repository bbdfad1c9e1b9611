"""Golden-file tests: a history lists the events sent to a pure core and the effects that a run must reproduce.

Each paragraph has event lines, a "----" line, and the lines that `play` returns. Lines that begin with "#" are comments. With
REWRITE_HISTORIES=1, the effects are written to the file instead of compared: review the diff.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

LINE = "----"

Play = Callable[[str], list[str]]
"""Takes one line of facts and returns the lines of what came of it."""


def histories_of(folder: Path) -> list[Path]:
    """Every history in the folder, by name."""
    return sorted(folder.glob("*.txt"))


def check_history(path: Path, play: Play) -> None:
    """Play the file, and fail if an event's effects differ from the recorded ones."""
    played = "\n\n".join(_paragraphs(path.read_text(encoding="utf-8"), play)) + "\n"
    if os.environ.get("REWRITE_HISTORIES"):
        path.write_text(played, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == played, f"{path.name} is not what happened; REWRITE_HISTORIES=1 writes what did"


def _paragraphs(text: str, play: Play) -> Iterator[str]:
    for paragraph in filter(None, (each.strip() for each in text.split("\n\n"))):
        lines = paragraph.splitlines()
        events = lines[: lines.index(LINE)] if LINE in lines else lines
        effects = [effect for event in events if not event.startswith("#") for effect in play(event)]
        is_comment = all(event.startswith("#") for event in events)
        yield "\n".join(events if is_comment else [*events, LINE, *(effects or ["(nothing)"])])
