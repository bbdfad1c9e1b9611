"""`roost top`: a live view of workers, models and traffic."""

import asyncio
import os
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Annotated

import typer
from rich.console import Console, RenderableType
from rich.live import Live

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import Timeout, examples
from roost.cli.output.tables import console_for_stdout
from roost.cli.runner import run
from roost.cli.top.drawing import TopScreen, columns_of, render_page
from roost.cli.top.rows import Activity, TopRow, activity_between, gpu_rows, model_rows, worker_rows
from roost.cli.top.view_state import ViewState, split_keys
from roost.client.client import RoostClient
from roost.client.results import ClusterState

RATE_WINDOW_S = 2.0  # window for request rates
_READ_BYTES = 1024


def register(app: typer.Typer) -> None:
    app.command(epilog=examples("roost top", "roost top --models", "roost top --once | head"))(top)


@calls_cluster
def top(
    *,
    connection: Connection,
    models: Annotated[bool, typer.Option("--models", help="Start in the model view.")] = False,
    gpus: Annotated[bool, typer.Option("--gpus", help="Start in the GPU view: each GPU and the models on it.")] = False,
    once: Annotated[bool, typer.Option("--once", help="Print one screen and exit (the default without a terminal).")] = False,
    interval: Annotated[float, typer.Option("--interval", metavar="S", min=0.05, max=60.0, help="Refresh interval in seconds.")] = 1.0,
    timeout: Timeout = 10.0,
) -> None:
    """Show a live view of workers, loaded models, queues and request rates. Press `?` for the keys."""

    async def main() -> None:
        console = console_for_stdout()
        async with connection.client(timeout_s=timeout) as client:
            is_one_machine = await client.admin.is_one_machine()
            view = ViewState(shows_models=models or is_one_machine, shows_gpus=gpus, is_one_machine=is_one_machine)
            if once or not (console.is_terminal and sys.stdin.isatty()):
                console.print(await _one_screen(client, view))
            else:
                await TopSession(console, view).watch(client, interval)

    run(main)


async def _one_screen(client: RoostClient, view: ViewState) -> RenderableType:
    before, began = await client.state(), time.monotonic()
    await asyncio.sleep(1.0)  # rates are measured over this second
    after = await client.state()
    snapshot = TopSnapshot(before, began)
    snapshot.update(after, time.monotonic())
    return snapshot.draw(view)


class TopSnapshot:
    """The latest cluster state, and each worker's request rate over a sliding window."""

    def __init__(self, state: ClusterState, now: float) -> None:
        self._state = state
        self._history = [(now, state)]
        self._activity: Mapping[str, Activity] = {}
        self._rate_per_s = -1.0

    def update(self, state: ClusterState, now: float) -> None:
        """Record a new cluster state and recompute the rates."""
        while len(self._history) > 1 and self._history[1][0] <= now - RATE_WINDOW_S:
            self._history.pop(0)
        at, before = self._history[0]
        self._history.append((now, state))
        self._state, self._activity = state, activity_between(before, state, now - at)
        known = [activity.rate_per_s for activity in self._activity.values()]
        self._rate_per_s = sum(known) if known else -1.0

    def columns(self, view: ViewState) -> tuple[str, ...]:
        return columns_of(self._state, view)

    def rows(self, view: ViewState) -> list[TopRow]:
        if view.shows_gpus:
            return gpu_rows(self._state, is_one_machine=view.is_one_machine)
        if view.shows_models:
            return model_rows(self._state, is_one_machine=view.is_one_machine)
        return worker_rows(self._state, self._activity)

    def draw(self, view: ViewState, height: int | None = None) -> RenderableType:
        """Render a screen of `height` lines, or all rows if `height` is None."""
        rows = self.rows(view)
        if height is None:
            return render_page(self._state, rows, view, self._rate_per_s)
        return TopScreen(self._state, rows, view, self._rate_per_s, height)


class TopSession:
    """An interactive `roost top` session: the view settings and the latest snapshot."""

    def __init__(self, console: Console, view: ViewState) -> None:
        self._console = console
        self._view = view
        self._snapshot: TopSnapshot | None = None
        self._needs_redraw = asyncio.Event()

    async def watch(self, client: RoostClient, interval_s: float) -> None:
        """Redraw on each state update or key press, until the user presses `q`."""
        with Live(console=self._console, screen=True, auto_refresh=False) as live, read_keys(sys.stdin.fileno(), self._handle_key):
            polling = asyncio.create_task(self._poll(client, interval_s))
            try:
                while not self._view.should_quit:
                    self._needs_redraw.clear()
                    if self._snapshot is not None:
                        live.update(self._snapshot.draw(self._view, self._console.height), refresh=True)
                    changed = asyncio.create_task(self._needs_redraw.wait())
                    done, _ = await asyncio.wait({polling, changed}, return_when=asyncio.FIRST_COMPLETED)
                    changed.cancel()
                    if polling in done:
                        return polling.result()
            finally:
                polling.cancel()

    async def _poll(self, client: RoostClient, interval_s: float) -> None:
        async with aclosing(client.watch(interval_s)) as states:
            async for state in states:
                if not self._view.is_paused:
                    now = time.monotonic()
                    if self._snapshot is None:
                        self._snapshot = TopSnapshot(state, now)
                    else:
                        self._snapshot.update(state, now)
                    self._needs_redraw.set()

    def _handle_key(self, key: str) -> None:
        names = [] if self._snapshot is None else [row.name for row in self._view.visible_rows(self._snapshot.rows(self._view))]
        columns = 1 if self._snapshot is None else len(self._snapshot.columns(self._view))
        self._view = self._view.handle_key(key, columns, names)
        self._needs_redraw.set()


@contextmanager
def read_keys(descriptor: int, on_key: Callable[[str], None]) -> Iterator[None]:
    """Call `on_key` from the event loop for each key press while the block runs. `descriptor` must be a terminal."""
    loop, before = asyncio.get_running_loop(), termios.tcgetattr(descriptor)

    def read() -> None:
        typed = os.read(descriptor, _READ_BYTES)
        if not typed:  # the terminal was closed
            loop.remove_reader(descriptor)
            on_key("q")
        for key in split_keys(typed.decode("utf-8", "replace")):
            on_key(key)

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
