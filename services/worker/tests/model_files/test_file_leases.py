"""A worker's locks on the files of its models. The store and the worker's core are stand-ins."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import MagicMock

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
    files = fetcher.Fetcher(driver, store, MagicMock(), MagicMock(), MagicMock(), None, hub_cache=MagicMock())
    files._entries["m"] = SimpleNamespace(name="m", source="hf:org/m", has_adapters=False)
    running = asyncio.create_task(files.run())
    await asyncio.wait_for(is_released.wait(), HANG_TIMEOUT_S)
    running.cancel()
    await asyncio.wait({running})
    assert store.trim.call_count == 1
