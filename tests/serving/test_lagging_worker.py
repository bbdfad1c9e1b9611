"""Changes of a model while its worker lags behind the coordinator. Each polls their common file, but not in this process."""

import asyncio
import tomllib
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from server_worker import eventually, worker_with
from sleeping_servers import SleepingServer
from tiny_gguf import write_tiny_gguf

from roost.cli.doctor.findings import FindingSeverity, check_served
from roost.client import RoostClient
from roost.cluster.config_entries import MODEL
from roost.cluster.errors import ChangeRefused
from roost.coordinator.admin import config, editor
from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.worker.control.catalogue.cluster_models import ClusterModels
from roost.worker.control.servers import server_sync, standby

pytestmark = needs_xllamacpp
TOO_LONG = {"context_tokens": 9000}  # for the tiny model


@pytest.fixture(autouse=True)
def patient_coordinator(monkeypatch):
    monkeypatch.setattr(editor, "CONFIRM_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(config, "FIRST_REPORT_S", HANG_TIMEOUT_S)


@asynccontextmanager
async def cluster_in(folder, *, is_in_database=False):
    """Serve the models `other` and `m` from the file. `list_only` changes it, and has only the coordinator read it."""
    source = f"path:{write_tiny_gguf(folder / 'm.gguf')}"
    (file := folder / "models.toml").write_text(f'[models.other]\nsource = "{source}"\n')

    async def list_only(*names, more=""):
        file.write_text("".join(f'[models.{name}]\nsource = "{source}"\n{more}\n' for name in names))
        await scheduler.reload()

    settings = CoordinatorSettings(host="127.0.0.1", port=0, metrics_port=0, models=file, database=str(folder / "roost.db"))
    async with coordinator(settings, warmup_s=0) as scheduler, RoostClient(f"127.0.0.1:{scheduler.port}") as client:
        revision = (await client.admin.put(MODEL, "m", {"source": source, "idle_unload_s": 200})).entry.revision if is_in_database else 0
        await list_only("other", "m")
        link = {"coordinator_host": "127.0.0.1", "coordinator_port": scheduler.port, "state_dir": folder / "state"}
        async with worker_with(folder, None, models=file, cluster_models="trusted", **link) as running, asyncio.timeout(HANG_TIMEOUT_S):
            while not ((await client.admin.get(MODEL, "m")).workers and (await client.state()).workers):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            recipes = running.runtime.preparation.recipes
            yield SimpleNamespace(client=client, worker=running, source=source, revision=revision, recipes=recipes, list_only=list_only)


async def test_a_change_of_the_coordinators_file_makes_no_worker_read_its_own_early(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        await cluster.list_only("other", "later", more="idle_unload_s = 300")
        await eventually(lambda: "later" in cluster.recipes)
        await cluster.client.admin.put(MODEL, "last", {"source": cluster.source})
        assert "m" in cluster.recipes


async def test_a_change_that_would_stop_a_model_is_refused_while_it_leaves_the_file(tmp_path, monkeypatch):
    apply = ClusterModels.apply

    async def apply_late(self, entries):
        await asyncio.sleep(0.3)
        await apply(self, entries)

    async with cluster_in(tmp_path, is_in_database=True) as cluster:
        monkeypatch.setattr(ClusterModels, "apply", apply_late)
        await cluster.list_only("other")
        settings = {"source": cluster.source, "limits": TOO_LONG}
        with pytest.raises(ChangeRefused):
            await cluster.client.admin.put(MODEL, "m", settings, revision=cluster.revision)


async def test_a_change_that_would_stop_a_model_is_refused_after_a_write_that_the_worker_has_not_confirmed(tmp_path, monkeypatch):
    apply, may_apply = ClusterModels.apply, asyncio.Event()
    check = editor.check_keeps_a_worker

    async def apply_when_allowed(self, entries):
        await may_apply.wait()
        await apply(self, entries)

    async def allow_and_check(*arguments):
        may_apply.set()
        monkeypatch.setattr(editor, "CONFIRM_S", HANG_TIMEOUT_S)
        await check(*arguments)

    async with cluster_in(tmp_path) as cluster:
        revision = (await cluster.client.admin.put(MODEL, "served", {"source": cluster.source})).entry.revision
        monkeypatch.setattr(ClusterModels, "apply", apply_when_allowed)
        monkeypatch.setattr(editor, "check_keeps_a_worker", allow_and_check)
        monkeypatch.setattr(editor, "CONFIRM_S", 0.01)
        await cluster.client.admin.put(MODEL, "unrelated", {"source": cluster.source})
        with pytest.raises(ChangeRefused):
            await cluster.client.admin.put(MODEL, "served", {"source": cluster.source, "limits": TOO_LONG}, revision=revision)


async def test_a_change_is_confirmed_only_once_the_worker_knows_who_owns_the_models_server(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(server_sync, "SYNC_S", 3600.0)
    monkeypatch.setattr(standby, "OWNER_WAIT_S", HANG_TIMEOUT_S)
    server = SleepingServer(set())
    settings = tomllib.loads(server.entry("shared"))["models"]["shared"]
    (elsewhere := tmp_path / "elsewhere").mkdir()
    try:
        async with worker_with(elsewhere, server.entry("own"), node_id="owner"), cluster_in(tmp_path) as cluster:
            added = (await cluster.client.admin.put(MODEL, "shared", settings)).entry
            assert not added.workers
            assert "owner" in added.refusals["w1"]
            assert added.standby == ("w1",)
            assert [each.severity for each in check_served([added])] == [FindingSeverity.WARNING]
            changed = await cluster.client.admin.put(MODEL, "shared", {"source": cluster.source}, revision=added.revision)
            assert changed.entry.workers == ("w1",)
    finally:
        server.stop()
