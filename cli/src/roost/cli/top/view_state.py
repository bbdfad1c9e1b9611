"""View settings of `roost top`, and the key bindings that change them. No IO."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from roost.cli.top.rows import TopRow

HELP = "w workers · m models · g GPUs · s r sort · / filter · p pause · ↑↓ Enter details"  # must fit 80 columns
UP, DOWN, ENTER, ESCAPE, BACKSPACE = "\x1b[A", "\x1b[B", "\r", "\x1b", "\x7f"
_KEY_ALIASES = {"\n": ENTER, "\x08": BACKSPACE, "k": UP, "j": DOWN, "\x1bOA": UP, "\x1bOB": DOWN, "\x03": "q", "p": " ", "h": "?"}
MAX_FILTER = 60


@dataclass(frozen=True, slots=True)
class ViewState:
    """What the user has chosen to see in `roost top`: the table, sort order, filter and selected row."""

    shows_models: bool = False
    sorted_by: int = 0  # a column index
    is_reversed: bool = False
    filter_text: str = ""
    filter_draft: str | None = None  # the filter while it is being typed
    selected: str = ""  # a row's name; empty selects the first row
    is_expanded: bool = False
    is_paused: bool = False
    shows_help: bool = False
    should_quit: bool = False
    shows_gpus: bool = False
    is_one_machine: bool = False  # only the worker view then names the worker

    def handle_key(self, key: str, columns: int, names: Sequence[str]) -> ViewState:
        """Return the display settings of `roost top` after a key press, given the column count and the visible row names in order."""
        if self.filter_draft is not None:
            return self._edit_filter(self.filter_draft, key)
        change = _KEYS.get(_KEY_ALIASES.get(key, key))
        return self if change is None else change(self, columns, names)

    def _move_selection(self, names: Sequence[str], by: int) -> ViewState:
        if not names:
            return self
        at = names.index(self.selected) if self.selected in names else 0
        return replace(self, selected=names[max(0, min(len(names) - 1, at + by))])

    def _edit_filter(self, filter_draft: str, key: str) -> ViewState:
        key = key if key.isprintable() else _KEY_ALIASES.get(key, key)
        if key in {ENTER, ESCAPE}:
            return replace(self, filter_text=filter_draft if key == ENTER else self.filter_text, filter_draft=None, selected="")
        if key == BACKSPACE:
            return replace(self, filter_draft=filter_draft[:-1])
        return replace(self, filter_draft=(filter_draft + key)[:MAX_FILTER]) if key.isprintable() else self

    def visible_rows(self, rows: Sequence[TopRow]) -> list[TopRow]:
        """Filter and sort the rows. By default, text sorts ascending and numbers descending."""
        filter_text = self.filter_text.lower()
        found = [row for row in rows if filter_text in " ".join(cell.text for cell in row.cells).lower()]
        if not found:
            return found
        column = min(self.sorted_by, len(found[0].cells) - 1)  # the GPU column disappears when the last worker with a GPU does
        is_number = not isinstance(found[0].cells[column].value, str)
        found.sort(key=lambda row: row.name)
        return sorted(found, key=lambda row: row.cells[column].value, reverse=is_number is not self.is_reversed)


_KEYS: Mapping[str, Callable[[ViewState, int, Sequence[str]], ViewState]] = {
    "q": lambda view, *_: replace(view, should_quit=True),
    "w": lambda view, *_: ViewState(is_paused=view.is_paused),
    "m": lambda view, *_: ViewState(shows_models=True, is_paused=view.is_paused),
    "g": lambda view, *_: ViewState(shows_gpus=True, is_paused=view.is_paused),
    "s": lambda view, columns, _: replace(view, sorted_by=(view.sorted_by + 1) % columns, is_reversed=False),
    "r": lambda view, *_: replace(view, is_reversed=not view.is_reversed),
    "/": lambda view, *_: replace(view, filter_draft=view.filter_text),
    " ": lambda view, *_: replace(view, is_paused=not view.is_paused),
    "?": lambda view, *_: replace(view, shows_help=not view.shows_help),
    UP: lambda view, _, names: view._move_selection(names, -1),  # noqa: SLF001  # this table belongs to the class
    DOWN: lambda view, _, names: view._move_selection(names, 1),  # noqa: SLF001
    ENTER: lambda view, *_: replace(view, is_expanded=not view.is_expanded),
    ESCAPE: lambda view, *_: replace(view, is_expanded=False, shows_help=False, filter_text=""),
}


def split_keys(typed: str) -> list[str]:
    """Split a chunk of terminal input into keys. Arrow keys are sequences of 3 characters."""
    return re.findall(r"\x1b[\[O].|.", typed, re.DOTALL)
