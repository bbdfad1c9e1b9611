"""`roost top`: its display and keys, and an end-to-end run on an 80 x 24 terminal."""

import asyncio
import fcntl
import io
import os
import pty
import struct
import sys
import termios
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import pyte
import pytest
from client_peers import Roost, StandInCluster
from rich.console import Console

from roost.cli.top.drawing import TopScreen, render_page
from roost.cli.top.rows import WORKER_COLUMNS, Activity, activity_between, model_rows, worker_rows
from roost.cli.top.view_state import DOWN, ENTER, ESCAPE, HELP, UP, ViewState, split_keys
from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, Plane, WorkerSnapshot
from roost.cluster.memory.pools import Footprint
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState


def worker(number: int, hits: int = 0, misses: int = 0, epoch: int = 1, liveness: Liveness = Liveness.LIVE) -> WorkerSnapshot:
    state = WorkerState(
        f"worker-{number}",
        models={"gemma": ModelStatus("gemma", ModelPhase.READY, 300_000_000, in_flight=number)},
        queue_depth=10 * number,
        slots=4,
        busy_slots=min(4, number),
        epoch=epoch,
        memory_capacity_bytes=600_000_000,
        memory_used_bytes=300_000_000,
        cache=CacheCounters(hits=hits, cold_starts=misses),
    )
    return WorkerSnapshot(state, liveness, 0.1, 0)


def cluster_of(*workers: WorkerSnapshot) -> ClusterState:
    failing = (PassedOverWorker("worker-9", "2 loads in a row failed", 1.0),)
    models = (
        ModelSnapshot(CatalogueModel("gemma", "llama-server", 300_000_000), tuple(each.state.node_id for each in workers), ()),
        ModelSnapshot(CatalogueModel("llama", "llama-server", 0), (), (), failing),
    )
    return ClusterState(0.5, 10, len(workers), 0.0, 0, workers, models, 5, 5, 0, "expected-wait", Plane.CENTRAL, 1)


def test_rates_cover_the_time_since_the_last_sample_of_the_same_epoch() -> None:
    before = cluster_of(worker(1, hits=10), worker(2, hits=50), worker(3))
    after = cluster_of(worker(1, hits=13, misses=1), worker(2, hits=2, epoch=2), worker(3), worker(4))
    assert activity_between(before, after, 2.0) == {"worker-1": Activity(2.0, 0.75), "worker-3": Activity(0.0, -1.0)}
    assert activity_between(None, after, 2.0) == {}


def test_numbers_sort_descending_and_names_ascending() -> None:
    rows = worker_rows(cluster_of(worker(2), worker(3), worker(1)), {})
    by_queue = ViewState(sorted_by=WORKER_COLUMNS.index("QUEUE"))
    assert [row.name for row in ViewState().visible_rows(rows)] == ["worker-1", "worker-2", "worker-3"]
    assert [row.name for row in by_queue.visible_rows(rows)] == ["worker-3", "worker-2", "worker-1"]
    assert [row.name for row in by_queue.handle_key("r", 9, []).visible_rows(rows)] == ["worker-1", "worker-2", "worker-3"]


def pressed(keys: list[str], names: list[str], view: ViewState | None = None) -> ViewState:
    view = view or ViewState()
    for key in keys:
        view = view.handle_key(key, 3, names)
    return view


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (["m"], ViewState(shows_models=True)),
        (["s", "s"], ViewState(sorted_by=2)),
        (["s", "s", "s"], ViewState()),
        ([" "], ViewState(is_paused=True)),
        (["/", "g", "q", "\x7f", ENTER], ViewState(filter_text="g")),
        (["/", "g", ESCAPE], ViewState()),
        ([DOWN, DOWN, DOWN, UP, ENTER], ViewState(selected="a", is_expanded=True)),
        (["j", "j", "k", "j"], ViewState(selected="b")),
        (["?", ESCAPE], ViewState()),
        (["x"], ViewState()),
        (["q"], ViewState(should_quit=True)),
    ],
)
def test_each_key_changes_what_is_seen(keys: list[str], expected: ViewState) -> None:
    assert pressed(keys, ["a", "b"]) == expected


def test_an_empty_table_has_no_selection() -> None:
    assert pressed([DOWN, UP], []) == ViewState()


def test_arrows_are_one_key_each() -> None:
    assert split_keys("a\x1b[A\x1bOBq\x1b") == ["a", "\x1b[A", "\x1bOB", "q", "\x1b"]


def test_a_screen_is_no_wider_and_no_higher_than_the_terminal() -> None:
    state = cluster_of(*(worker(number) for number in range(1, 101)))
    console = Console(width=80, height=24, record=True, file=io.StringIO())
    console.print(TopScreen(state, worker_rows(state, {}), ViewState(selected="worker-57", is_expanded=True, shows_help=True), 12.5, 24))
    lines = console.export_text().splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert "12.5 req/s" in lines[0]
    assert any(line.startswith("worker-57 ") for line in lines)
    assert HELP in {line.rstrip() for line in lines}, "the help line is not truncated"
    assert any("gemma: ready, 300.0 MB, 57 running" in line for line in lines)


def test_a_failing_model_shows_the_worker_and_the_reason() -> None:
    state = cluster_of(worker(1))
    failing = model_rows(state)[1]
    assert (failing.is_unhealthy, failing.details[-1]) == (True, "fails on worker-9: 2 loads in a row failed")
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(render_page(state, model_rows(state), ViewState(shows_models=True), -1.0))
    assert "llama" in console.export_text()


async def test_without_a_terminal_one_screen_is_printed(cluster: StandInCluster, roost: Roost) -> None:
    done = await roost("top", "--coordinator", cluster.scheduler.address)
    assert (done.code, done.err) == (0, "")
    assert done.out.splitlines()[1].split()[:3] == ["WORKER", "STATE", "SLOTS"]


class Terminal:
    """An 80 x 24 pseudo terminal and its screen contents."""

    def __init__(self) -> None:
        self.ours, self.theirs = pty.openpty()
        fcntl.ioctl(self.theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self._screen = pyte.Screen(80, 24)
        self._stream = pyte.ByteStream(self._screen)
        self._changed = asyncio.Event()
        asyncio.get_running_loop().add_reader(self.ours, self._read)

    def _read(self) -> None:
        try:
            self._stream.feed(os.read(self.ours, 65536))
        except OSError:  # the last writer has closed the terminal
            asyncio.get_running_loop().remove_reader(self.ours)
        self._changed.set()

    async def until(self, shows: Callable[[str], bool]) -> str:
        async with asyncio.timeout(120):
            while not shows(text := "\n".join(self._screen.display)):
                self._changed.clear()
                await self._changed.wait()
        return text


@asynccontextmanager
async def terminal() -> AsyncIterator[Terminal]:
    made = Terminal()
    try:
        yield made
    finally:
        asyncio.get_running_loop().remove_reader(made.ours)
        os.close(made.ours)
        os.close(made.theirs)


async def test_keys_work_on_a_terminal_and_its_state_is_restored(cluster: StandInCluster) -> None:
    async with terminal() as seen:
        before = termios.tcgetattr(seen.theirs)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "roost.cli", "top", "--coordinator", cluster.scheduler.address),
            stdin=seen.theirs,
            stdout=seen.theirs,
            stderr=seen.theirs,
            env={**os.environ, "TERM": "xterm-256color"},
        )
        await seen.until(lambda text: "WORKER" in text)
        os.write(seen.ours, b"m")
        await seen.until(lambda text: "llama-7b" in text and "LOADING" in text)
        os.write(seen.ours, b"/none\r")
        await seen.until(lambda text: "0 of" in text)
        os.write(seen.ours, b"q")
        assert await asyncio.wait_for(process.wait(), 60) == 0
        assert termios.tcgetattr(seen.theirs) == before


def test_a_workers_details_give_a_models_memory_on_each_device() -> None:
    state = cluster_of(worker(1))
    [snapshot] = state.workers
    status = ModelStatus("smol", ModelPhase.READY, 394 * 10**6, footprint=Footprint(1, 804 * 10**6, 90 * 10**6))
    state = replace(state, workers=(replace(snapshot, state=replace(snapshot.state, models={"smol": status})),))
    [line] = [line for line in worker_rows(state, {})[0].details if line.startswith("smol")]
    assert ("804.0 MB" in line, "90.0 MB" in line, "394" in line) == (True, True, False)
