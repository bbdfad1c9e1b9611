"""No table cuts a number or a name, at any width. `tests/managing/test_table_commands.py` has the tables of a running cluster."""

import io
import random
import string
from pathlib import Path

import pytest
from gpu_reports import gpu_worker
from table_checks import WIDTHS, assert_whole, rendered

import roost.cli
from roost.cli.output import one_machine, tables
from roost.cli.output.table import TextTable
from roost.cli.subcommands import gossip
from roost.cli.top.drawing import TopScreen, render_page
from roost.cli.top.rows import gpu_rows, model_rows, worker_rows
from roost.cli.top.view_state import ViewState
from roost.client.gossip import Membership, MemberSnapshot, MemberStatus, WorkerPresence
from roost.client.results import ClusterState, ModelSnapshot, PassedOverWorker, Plane, PlannedAction, PlannedStep, WorkerSnapshot
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ModelPhase, ModelStatus, WorkerState

NAMES = [f"hf.co/an-organisation/Model-{number}-Instruct-2507-GGUF:UD-Q4_K_XL" for number in range(3)]


def long_state(workers=3):
    states = [
        WorkerState(
            f"gpu-pool-h100-europe-west4-a-7f9c{number:04}",
            {name: ModelStatus(name, ModelPhase.READY, 123_456_789_012, in_flight=1234) for name in NAMES},
            address=f"roost-worker-{number}.roost.svc.cluster.local:8001",
            queue_depth=123_456,
            slots=4096,
            memory_capacity_bytes=2_000_000_000_000,
            cache=CacheCounters(hits=9_876_543_210, cold_starts=1_234_567),
            stored={name: StoredModel(StorageTier.DISK, 123_456_789_012) for name in NAMES},
        )
        for number in range(workers)
    ]
    states.append(gpu_worker("gpu-pool-l4-europe-west4-b-7f9c0000", 8))
    names = tuple(each.node_id for each in states[:3])
    failing = (PassedOverWorker(names[0], "2 loads in a row failed, because the file has 12,345,678 bytes too few", 12.5),)
    models = tuple(ModelSnapshot(CatalogueModel(name, "llama-server", 123_456_789_012), names, names, failing) for name in NAMES)
    snapshots = tuple(WorkerSnapshot(each, Liveness.LIVE, 1234.5, 0) for each in states)
    return ClusterState(0.5, 10, len(states), 0.0, 0, snapshots, models, 5, 5, 0, "expected-wait", Plane.CENTRAL, 1)


def drawn_table(rng):
    def word():
        return "".join(rng.choices(string.ascii_lowercase + "-,.5界", k=rng.choice([1, 4, 9, 30, 128])))

    columns = [f"COLUMN {number}" for number in range(rng.randint(1, 10))]
    table = TextTable(columns, right=columns[::3], optional=rng.sample(columns, len(columns) // 2), is_compact=rng.random() < 0.3)
    for _ in range(rng.randint(1, 3)):
        table.add_row(*(" ".join(word()[: rng.choice([6, 6, 128])] for _ in range(rng.choice([1, 1, 2, 6]))) for _ in columns))
    return table


def test_a_drawn_table_keeps_every_word_of_the_columns_that_it_does_not_name_as_hidden():
    for seed in range(60):
        assert_whole(drawn_table(random.Random(seed)))


def test_a_pipe_gets_every_column_and_each_name_in_one_piece():
    table = TextTable(["NAME", "WHY", "SIZE"], optional=["SIZE"])
    table.add_row("n" * 300, "a reason " * 100, "13.5 GB")
    tables.console_for(output := io.StringIO()).print(table)
    assert {"n" * 300, "13.5"} <= set(output.getvalue().split())


def test_the_tables_of_a_clusters_state_are_whole():
    state = long_state()
    for build in (tables.workers_table, tables.pools_table, tables.tiers_table, tables.summary_table):
        assert_whole(build(state.workers))
    for build in (tables.models_table, one_machine.machine_models_table):
        assert_whole(build(state.models))


def test_the_tables_of_a_plan_and_of_gossip_are_whole():
    states = [each.state for each in long_state().workers]
    why = "it gets 12,345.6 requests a minute, and its 3 replicas have 4,096 slots each"
    assert_whole(
        tables.planned_table(
            [PlannedStep("rebalance", each.node_id, NAMES[0], PlannedAction.LOAD, why, False, failure=why) for each in states]
        )
    )
    members = [
        MemberSnapshot(
            each.node_id,
            "[2001:db8:85a3::8a2e:370:7334]:7946",
            MemberStatus.ALIVE,
            1_799_440_000_123,
            7,
            each.address,
            WorkerPresence.NONE,
            1234.5,
            True,
        )
        for each in states
    ]
    assert_whole(gossip._members_table(Membership("roost", tuple(members))))


def test_the_tables_of_top_are_whole():
    state = long_state()
    views = (ViewState(), worker_rows(state, {})), (ViewState(shows_models=True), model_rows(state))
    for view, rows in (*views, (ViewState(shows_gpus=True), gpu_rows(state))):
        assert_whole(render_page(state, rows, view, 12.5).renderables[-1])


@pytest.mark.parametrize("width", WIDTHS)
def test_top_fits_the_screen_and_shows_all_of_the_selected_row(width):
    state = long_state(40)
    rows = worker_rows(state, {})
    text = rendered(TopScreen(state, rows, ViewState(selected=rows[20].name), 12.5, 24), width)
    assert len(text.splitlines()) <= 24
    assert all(word in text.replace("\n", "") for word in (rows[20].name, "123456", *NAMES))


def test_no_command_has_a_table_of_its_own():
    files = [file for folder in roost.cli.__path__ for file in Path(folder).rglob("*.py")]
    assert [file.name for file in files if "rich.table" in file.read_text()] == ["table.py"]
