"""The CLI's helpers: exit codes, Ctrl-C handling, load generation and tables."""

import asyncio
import io
import random
import re
import signal
import threading
from collections import Counter
from dataclasses import replace

import grpc
import pytest
import typer
from rich.console import Console

from roost.cli.exits import ExitCode, exit_code_of
from roost.cli.local.lifecycle import DEFAULT_EXAMPLE_MODEL, example_model
from roost.cli.output.screens import PlainScreen
from roost.cli.output.tables import console_for, models_table, size_text, workers_table
from roost.cli.runner import run
from roost.cli.subcommands.explain import describe_decision, explained_json
from roost.cli.traffic.generator import TrafficCounts, models_that_fit, zipf_weights
from roost.client.errors import ClusterUnreachable, Failure
from roost.client.explain import ExplainedDecision
from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, Plane, WorkerSnapshot
from roost.cluster.catalogue import default_catalogue_text, parse_catalogue
from roost.cluster.errors import CommandFailed, InvalidField, NoWorkers, RoostError, UnknownModel, UnknownRequest
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState
from roost.infra.errors import RemoteError


def test_the_example_is_a_model_that_really_generates() -> None:
    models = [
        ModelSnapshot(CatalogueModel(name, engine="x", size_bytes=1, is_simulated=name != "real"), (), ()) for name in ("made-up", "real")
    ]
    assert example_model(replace(state_with(1), models=tuple(models))) == "real"
    first = ModelSnapshot(CatalogueModel(DEFAULT_EXAMPLE_MODEL, engine="x", size_bytes=1), (), ())
    assert example_model(replace(state_with(1), models=(*models, first))) == DEFAULT_EXAMPLE_MODEL
    assert DEFAULT_EXAMPLE_MODEL in parse_catalogue(default_catalogue_text(), "models.toml")
    assert example_model(state_with(1)) == "MODEL"


def test_ctrl_c_wakes_a_waiting_event_loop_even_if_another_thread_took_the_signal() -> None:
    woke_by_itself: list[bool] = []

    async def subcommand() -> None:
        asyncio.get_running_loop().call_later(5.0, woke_by_itself.append, True)
        threading.Timer(0.2, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGINT)).start()
        await asyncio.Event().wait()

    with pytest.raises(typer.Exit) as ended:
        run(subcommand)
    assert (ended.value.exit_code, woke_by_itself) == (ExitCode.INTERRUPTED, [])


def test_traffic_requests_only_models_that_fit_on_a_live_worker() -> None:
    models = [
        ModelSnapshot(CatalogueModel(name, engine="x", size_bytes=size, is_simulated=False), ready_on, ())
        for name, size, ready_on in (("small", 10, ()), ("large", 30, ()), ("larger", 50, ()), ("elsewhere", 0, ()), ("there", 50, ("w",)))
    ]
    workers = [
        WorkerSnapshot(WorkerState(f"w{number}", memory_capacity_bytes=capacity), liveness, 0.0, 0)
        for number, (capacity, liveness) in enumerate([(20, Liveness.LIVE), (30, Liveness.LIVE), (90, Liveness.DEAD)])
    ]
    state = replace(state_with(2), models=tuple(models), workers=tuple(workers))
    assert models_that_fit(state) == ("small", "large", "elsewhere", "there")
    assert len(models_that_fit(replace(state, workers=()))) == 5


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidField("x", "y"), ExitCode.USAGE),
        (ClusterUnreachable([Failure("a:1", "b")]), ExitCode.UNREACHABLE),
        (UnknownModel("x"), ExitCode.UNKNOWN_NAME),
        (UnknownRequest("r", 1_000), ExitCode.UNKNOWN_NAME),
        (NoWorkers("x"), ExitCode.NO_CAPACITY),
        (CommandFailed("w", 5, "UNKNOWN_MODEL", "x"), ExitCode.UNKNOWN_NAME),
        (CommandFailed("w", 9, "MODEL_LOAD_FAILED", "x"), ExitCode.FAILED),
        (RemoteError(grpc.StatusCode.UNIMPLEMENTED, "x"), ExitCode.UNREACHABLE),
        (RemoteError(grpc.StatusCode.INTERNAL, "x"), ExitCode.FAILED),
    ],
)
def test_every_error_has_its_exit_code(error: RoostError, code: ExitCode) -> None:
    assert exit_code_of(error) is code


def test_popular_models_are_chosen_more_often() -> None:
    rng = random.Random(5)
    counts = Counter(rng.choices("abc", zipf_weights(3, 1.0), k=6000))
    assert counts["a"] > 1.7 * counts["b"] > 2.2 * counts["c"] > 0


def test_counts_without_requests_are_zeros() -> None:
    assert (TrafficCounts().hit_rate, TrafficCounts().ttft_quantile(0.95)) == (0.0, 0.0)


def state_with(requests: int) -> ClusterState:
    return ClusterState(0.0, requests, 1, 0.0, 0, (), (), 0, 0, 0, "random", Plane.CENTRAL, 1)


def test_plain_output_prints_only_changes_and_is_rate_limited() -> None:
    out = io.StringIO()
    screen = PlainScreen(Console(file=out, width=200))
    for at, requests in ((0.0, 1), (1.0, 2), (4.0, 2), (9.0, 2)):
        screen.show(state_with(requests), at)
    assert [line.split("·")[1].strip() for line in out.getvalue().splitlines()] == ["1 request", "2 requests"]


@pytest.mark.parametrize(("size", "text"), [(0, "-"), (512, "512 B"), (253_113_024, "253.1 MB"), (13_480_000_000, "13.5 GB")])
def test_sizes_are_human_readable(size: int, text: str) -> None:
    assert size_text(size) == text


@pytest.mark.parametrize(("columns", "missing"), [(80, "AGE, MEMORY, QUEUE"), (100, "AGE"), (200, "")])
def test_a_narrow_terminal_loses_whole_columns_and_no_port(columns: int, missing: str) -> None:
    resident = {name: ModelStatus(name, ModelPhase.READY) for name in ("gemma-3-270m-q2_k", "gemma-3-270m-q4_0")}
    state = WorkerState("worker-1", resident, address="127.0.0.1:8001", memory_capacity_bytes=2_400_000_000, is_draining=True)
    output = io.StringIO()
    Console(file=output, width=columns).print(workers_table([WorkerSnapshot(state, Liveness.LIVE, 0.3, 0)]))
    lines = output.getvalue().splitlines()
    assert max(map(len, lines)) <= columns
    assert {"WORKER", "LIVENESS", "MODELS", "SLOTS", "ADDRESS"} <= set(lines[1].split())
    assert {"worker-1", "gemma-3-270m-q2_k,", "127.0.0.1:8001"} <= set(lines[3].split())
    assert not missing or lines[-1].endswith(f"{columns} columns: {missing}")


def test_where_a_model_fails_is_shown_with_the_reason_and_the_time() -> None:
    model = CatalogueModel("llama", engine="x", size_bytes=1)
    failing = (PassedOverWorker("w1", "2 loads in a row failed (no file)", 1.5), PassedOverWorker("w2", "its engine broke", 0.0))
    output = io.StringIO()
    console_for(output).print(models_table([ModelSnapshot(model, (), (), failing), ModelSnapshot(replace(model, name="phi"), (), ())]))
    assert "FAILS ON" in output.getvalue()
    assert re.search(r"w1 .*1\.5 s: 2 loads in a row failed \(no file\)", output.getvalue())
    assert re.search(r"w2 \D*: its engine broke", output.getvalue())


def test_an_explanation_lists_the_skipped_workers() -> None:
    passed_over = (PassedOverWorker("w1", "2 loads in a row failed (no file)", 1.5),)
    explained = ExplainedDecision(0.0, "r", "llama", 0, 0.0, (), None, "none is left", "NO_WORKERS", (), None, 0.0, passed_over)
    assert re.search(r"w1 .*1\.5 s: 2 loads in a row failed \(no file\)\.\n.*none is left", describe_decision(explained, 1, 1))
    assert explained_json(explained)["passed_over"] == [{"worker_id": "w1", "why": "2 loads in a row failed (no file)", "retry_in_s": 1.5}]
