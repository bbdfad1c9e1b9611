"""`roost top`: a live view of workers, models and load."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping
from contextlib import aclosing
from typing import Annotated

import typer
from rich.console import Console, RenderableType
from rich.live import Live

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import OPERATE, Timeout, examples
from roost.cli.output.tables import console_for_stdout
from roost.cli.runner import run
from roost.cli.top.drawing import columns_of, page, screen
from roost.cli.top.rows import Activity, TopRow, did_since, model_rows, worker_rows
from roost.cli.top.terminal import keys_from
from roost.cli.top.view_state import ViewState
from roost.client.client import RoostClient
from roost.client.results import ClusterState

LOOKS_BACK_S = 2.0  # window for request rates


def register(app: typer.Typer) -> None:
    app.command(rich_help_panel=OPERATE, epilog=examples("roost top", "roost top --models", "roost top --once | head"))(top)


@calls_cluster
def top(
    *,
    connection: Connection,
    models: Annotated[bool, typer.Option("--models", metavar="", help="Start in the model view.")] = False,
    once: Annotated[bool, typer.Option("--once", metavar="", help="Print one screen and exit (the default without a terminal).")] = False,
    interval: Annotated[float, typer.Option("--interval", metavar="S", min=0.05, max=60.0, help="Refresh interval in seconds.")] = 1.0,
    timeout: Timeout = 10.0,
) -> None:
    """Show a live view of workers, resident models, load and request rates. Press `?` for the keys."""
    choices = ViewState(shows_models=models)

    async def main() -> None:
        console = console_for_stdout()
        async with connection.client(timeout_s=timeout) as client:
            if once or not (console.is_terminal and sys.stdin.isatty()):
                console.print(await _one_screen(client, choices))
            else:
                await Watching(console, choices).watch(client, interval)

    run(main)


async def _one_screen(client: RoostClient, choices: ViewState) -> RenderableType:
    before, began = await client.state(), time.monotonic()
    await asyncio.sleep(1.0)  # rates are measured over this second
    after = await client.state()
    watched = TopSnapshot(before, began)
    watched.look(after, time.monotonic())
    return watched.draw(choices)


class TopSnapshot:
    """The latest cluster state, and each worker's request rate over a sliding window."""

    def __init__(self, state: ClusterState, now: float) -> None:
        self._state = state
        self._looks = [(now, state)]
        self._did: Mapping[str, Activity] = {}
        self._rate_per_s = -1.0

    def look(self, state: ClusterState, now: float) -> None:
        """Record a new cluster state and recompute the rates."""
        while len(self._looks) > 1 and self._looks[1][0] <= now - LOOKS_BACK_S:
            self._looks.pop(0)
        at, before = self._looks[0]
        self._looks.append((now, state))
        self._state, self._did = state, did_since(before, state, now - at)
        known = [did.rate_per_s for did in self._did.values()]
        self._rate_per_s = sum(known) if known else -1.0

    def rows(self, choices: ViewState) -> list[TopRow]:
        return model_rows(self._state) if choices.shows_models else worker_rows(self._state, self._did)

    def draw(self, choices: ViewState, height: int | None = None) -> RenderableType:
        """Render a screen of `height` lines, or all rows if `height` is None."""
        rows = self.rows(choices)
        if height is None:
            return page(self._state, rows, choices, self._rate_per_s)
        return screen(self._state, rows, choices, self._rate_per_s, height)


class Watching:
    """An interactive `roost top` session: the view settings and the latest snapshot."""

    def __init__(self, console: Console, choices: ViewState) -> None:
        self._console = console
        self._choices = choices
        self._seen: TopSnapshot | None = None
        self._pressed = asyncio.Event()

    async def watch(self, client: RoostClient, interval_s: float) -> None:
        """Redraw on each state update or key press, until the user presses `q`."""
        with Live(console=self._console, screen=True, auto_refresh=False) as live, keys_from(sys.stdin.fileno(), self._press):
            looking = asyncio.create_task(self._look(client, interval_s))
            try:
                while not self._choices.is_over:
                    self._pressed.clear()
                    if self._seen is not None:
                        live.update(self._seen.draw(self._choices, self._console.height), refresh=True)
                    changed = asyncio.create_task(self._pressed.wait())
                    done, _ = await asyncio.wait({looking, changed}, return_when=asyncio.FIRST_COMPLETED)
                    changed.cancel()
                    if looking in done:
                        return looking.result()
            finally:
                looking.cancel()

    async def _look(self, client: RoostClient, interval_s: float) -> None:
        async with aclosing(client.watch(interval_s)) as states:
            async for state in states:
                if not self._choices.is_paused:
                    now = time.monotonic()
                    if self._seen is None:
                        self._seen = TopSnapshot(state, now)
                    else:
                        self._seen.look(state, now)
                    self._pressed.set()

    def _press(self, key: str) -> None:
        names = [] if self._seen is None else [row.name for row in self._choices.shown(self._seen.rows(self._choices))]
        self._choices = self._choices.after(key, len(columns_of(self._choices)), names)
        self._pressed.set()
