"""Status display of `roost up`: a live table on a terminal, periodic lines otherwise."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from rich.console import Console
from rich.live import Live
from rich.text import Text

from roost.cli.output.tables import state_view, totals_line
from roost.client.results import ClusterState

UNREACHABLE_TEXT = "cluster unreachable"
LINE_EVERY_S = 3.0  # avoids flooding a log


class Screen(Protocol):
    """Output target for the status of `roost up`."""

    def line(self, text: str) -> None:
        """Print an event message."""

    def show(self, state: ClusterState | None, now: float, /) -> None:
        """Display the cluster state, or that it is unreachable (None). `now` is monotonic time in seconds."""


@contextmanager
def screen_for(console: Console) -> Iterator[Screen]:
    if console.is_terminal:
        with Live(console=console, auto_refresh=False, transient=True) as live:
            yield TerminalScreen(live)
    else:
        yield PlainScreen(console)


class TerminalScreen:
    """A table redrawn in place, with event messages printed above it."""

    def __init__(self, live: Live) -> None:
        self._live = live

    def line(self, text: str) -> None:
        self._live.console.print(Text(text))

    def show(self, state: ClusterState | None, _now: float, /) -> None:
        self._live.update(Text(UNREACHABLE_TEXT, style="red") if state is None else state_view(state), refresh=True)


class PlainScreen:
    """Print the cluster totals when they change, at most every LINE_EVERY_S seconds."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._last = ""
        self._last_at = float("-inf")

    def line(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)

    def show(self, state: ClusterState | None, now: float, /) -> None:
        text = UNREACHABLE_TEXT if state is None else totals_line(state)
        if text != self._last and now - self._last_at >= LINE_EVERY_S:
            self._last, self._last_at = text, now
            self.line(text)
