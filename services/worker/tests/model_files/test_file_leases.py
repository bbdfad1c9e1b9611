"""A worker's locks on the files of its models. The store and the worker's core are stand-ins."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.worker.hosting import fetcher


async def test_an_unloaded_models_files_are_released_although_scans_are_rare(monkeypatch):
    """A slow scan puts off the next one for longer than `roost models remove` waits for the files."""
    for name, value in {"SCAN_S": 0.001, "SCAN_SHARE": 1e-12, "MAX_SCAN_GAP_S": math.inf}.items():
        monkeypatch.setattr(fetcher, name, value)
    driver, store, is_released = MagicMock(), MagicMock(), asyncio.Event()
    driver.core.tiers.fetches = {}
    driver.core.cache.resident = [SimpleNamespace(model="m")]
    store.trim.side_effect = driver.core.cache.resident.clear  # the model is unloaded during the first scan
    store.lease.return_value.release = is_released.set
    files = fetcher.Fetcher(driver, store, MagicMock(), MagicMock(), MagicMock(), None, hub_cache=MagicMock(), changes=MagicMock())
    files._entries["m"] = SimpleNamespace(name="m", source="hf:org/m", has_adapters=False)
    running = asyncio.create_task(files.run())
    await asyncio.wait_for(is_released.wait(), HANG_TIMEOUT_S)
    running.cancel()
    await asyncio.wait({running})
    assert store.trim.call_count == 1


@pytest.mark.parametrize(
    ("running_sources", "pending", "fetches", "is_released"),
    [
        pytest.param(["new"], {}, {}, True, id="changed"),
        pytest.param(["new", "old"], {}, {}, False, id="a-replica-has-yet-to-restart"),
        pytest.param(["new"], {"m": None}, {}, False, id="on-trial"),
        pytest.param([], {}, {"m": None}, False, id="downloading"),
    ],
)
def test_a_former_sources_files_are_released_once_nothing_can_need_them(running_sources, pending, fetches, is_released):
    driver, store, recipes = MagicMock(), MagicMock(), MagicMock()
    entries = {source: SimpleNamespace(name="m", source=source, has_adapters=False) for source in ("old", "new")}
    leases = {source: MagicMock() for source in entries}
    store.lease.side_effect = lambda specs: leases[specs[0].source]
    driver.core.tiers.fetches, driver.core.cache.resident = fetches, [SimpleNamespace(model="m")]
    recipes.running = {source: SimpleNamespace(entry=entries[source]) for source in running_sources}
    recipes.running_replicas.return_value = running_sources
    changes = SimpleNamespace(pending=pending)
    files = fetcher.Fetcher(driver, store, MagicMock(), recipes, MagicMock(), None, hub_cache=MagicMock(), changes=changes)
    for entry in entries.values():
        files._entries["m"] = entry
        files._update_leases()
    assert (leases["old"].release.called, leases["new"].release.called) == (is_released, False)
