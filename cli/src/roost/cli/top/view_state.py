"""View settings of `roost top`, and the key bindings that change them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from roost.cli.top.rows import TopRow

HELP = "w workers · m models · s sort · r reverse · / filter · Space pause · ↑ ↓ Enter details"
UP, DOWN, ENTER, ESCAPE, BACKSPACE = "\x1b[A", "\x1b[B", "\r", "\x1b", "\x7f"
_SAME = {"\n": ENTER, "\x08": BACKSPACE, "k": UP, "j": DOWN, "\x1bOA": UP, "\x1bOB": DOWN, "\x03": "q", "p": " ", "h": "?"}
MAX_FILTER = 60


@dataclass(frozen=True, slots=True)
class ViewState:
    """View settings. `sorted_by` is a column index, `selected` a row name ("" for the first), `filter_draft` a filter being typed."""

    shows_models: bool = False
    sorted_by: int = 0
    is_turned: bool = False
    wanted: str = ""
    typed: str | None = None
    selected: str = ""
    is_open: bool = False
    is_paused: bool = False
    helps: bool = False
    is_over: bool = False

    def after(self, key: str, columns: int, names: Sequence[str]) -> ViewState:
        """Return the view after a key press, given the column count and the visible row names in order."""
        if self.typed is not None:
            return self._typing(self.typed, key)
        change = _KEYS.get(_SAME.get(key, key))
        return self if change is None else change(self, columns, names)

    def _moved(self, names: Sequence[str], by: int) -> ViewState:
        if not names:
            return self
        at = names.index(self.selected) if self.selected in names else 0
        return replace(self, selected=names[max(0, min(len(names) - 1, at + by))])

    def _typing(self, typed: str, key: str) -> ViewState:
        key = key if key.isprintable() else _SAME.get(key, key)
        if key in {ENTER, ESCAPE}:
            return replace(self, wanted=typed if key == ENTER else self.wanted, typed=None, selected="")
        if key == BACKSPACE:
            return replace(self, typed=typed[:-1])
        return replace(self, typed=(typed + key)[:MAX_FILTER]) if key.isprintable() else self

    def shown(self, rows: Sequence[TopRow]) -> list[TopRow]:
        """Filter and sort the rows. By default, text sorts ascending and numbers descending."""
        wanted = self.wanted.lower()
        found = [row for row in rows if wanted in " ".join(cell.text for cell in row.cells).lower()]
        if not found:
            return found
        is_number = not isinstance(found[0].cells[self.sorted_by].value, str)
        found.sort(key=lambda row: row.name)
        return sorted(found, key=lambda row: row.cells[self.sorted_by].value, reverse=is_number is not self.is_turned)


_KEYS: Mapping[str, Callable[[ViewState, int, Sequence[str]], ViewState]] = {
    "q": lambda it, *_: replace(it, is_over=True),
    "w": lambda it, *_: ViewState(is_paused=it.is_paused),
    "m": lambda it, *_: ViewState(shows_models=True, is_paused=it.is_paused),
    "s": lambda it, columns, _: replace(it, sorted_by=(it.sorted_by + 1) % columns, is_turned=False),
    "r": lambda it, *_: replace(it, is_turned=not it.is_turned),
    "/": lambda it, *_: replace(it, typed=it.wanted),
    " ": lambda it, *_: replace(it, is_paused=not it.is_paused),
    "?": lambda it, *_: replace(it, helps=not it.helps),
    UP: lambda it, _, names: it._moved(names, -1),  # noqa: SLF001  # this table belongs to the class
    DOWN: lambda it, _, names: it._moved(names, 1),  # noqa: SLF001
    ENTER: lambda it, *_: replace(it, is_open=not it.is_open),
    ESCAPE: lambda it, *_: replace(it, is_open=False, helps=False, wanted=""),
}


def keys_in(typed: str) -> list[str]:
    """Split a chunk of terminal input into keys."""
    keys: list[str] = []
    while typed:
        length = 3 if typed[:2] in {"\x1b[", "\x1bO"} and len(typed) > 2 else 1  # arrow keys are 3-character sequences
        keys.append(typed[:length])
        typed = typed[length:]
    return keys
