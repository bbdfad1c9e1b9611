"""The ledger through which workers share RAM, on real files, and whole workers that use it."""

import asyncio
import os
import shutil
import struct
from contextlib import AsyncExitStack, closing

import pytest
from server_worker import complete, eventually, ready, stand_in, worker_with

from roost.infra.process.startup import CannotStart
from roost.worker.core.cache.ram_division import HeldModel, RamClaims, Use, WaitingLoad
from roost.worker.hosting.ram_ledger import VERSION, RamLedger

CLAIMS = RamClaims(1, "w1", 5.0, (HeldModel("mödel", 40, Use.BUSY, 2.0, 3, is_kept=True),), WaitingLoad("next", 7, 4.0, 1, ["old"]))


@pytest.fixture
def ledgers(tmp_path):
    with closing(RamLedger(tmp_path)) as first, closing(RamLedger(tmp_path)) as second:
        yield first, second


def test_a_worker_reads_the_others_claims_and_not_its_own(ledgers):
    first, second = ledgers
    first.publish(CLAIMS._replace(models=CLAIMS.models * 2000))
    first.publish(CLAIMS)
    assert (first.read_others(), second.read_others()) == (([], True), ([CLAIMS], True))
    assert first.ram_id == second.ram_id


def test_a_restarted_worker_takes_over_a_file_so_that_a_full_disk_cannot_stop_it(tmp_path, ledgers):
    with closing(RamLedger(tmp_path)) as third:
        third.publish(CLAIMS)
    sizes = {path: path.stat().st_size for path in tmp_path.iterdir()}
    with closing(RamLedger(tmp_path)) as again:
        assert ledgers[0].read_others() == ([], True)
        again.publish(CLAIMS)
        assert {path: path.stat().st_size for path in tmp_path.iterdir()} == sizes


def test_workers_find_each_other_again_after_the_folder_was_removed(tmp_path, ledgers):
    first, second = ledgers
    shutil.rmtree(tmp_path)
    first.publish(CLAIMS)
    second.publish(CLAIMS)
    assert second.read_others() == ([CLAIMS], True)


def test_a_file_that_is_being_written_counts_as_before_and_confirms_nothing(tmp_path, ledgers):
    first, second = ledgers
    first.publish(CLAIMS)
    second.read_others()
    with (tmp_path / "1").open("r+b") as file:
        os.pwrite(file.fileno(), b"torn", 30)
    assert second.read_others() == ([CLAIMS], False)


def test_the_ram_of_a_worker_of_a_later_release_still_counts(tmp_path, ledgers):
    with (tmp_path / "1").open("r+b") as file:
        file.write(struct.pack("<IQII", VERSION + 1, 40, 0, 0))
    (claims,), _ = ledgers[1].read_others()
    assert claims.held_bytes == 40


async def test_a_folder_that_cannot_hold_the_ledger_is_named(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(CannotStart, match="file/ledger"):
        async with worker_with(tmp_path, "", memory=f"shared:100MB@{tmp_path}/file/ledger"):
            pass


@pytest.mark.slow
async def test_whole_workers_whose_loads_begin_at_the_same_time_never_hold_more_than_the_machine(tmp_path):
    catalogue = "".join(stand_in(name, tmp_path, "mb=50", size="70MB") for name in "abc")
    async with AsyncExitStack() as stack:
        workers = [await stack.enter_async_context(worker_with(tmp_path, catalogue, node_id=name, memory="shared:100MB")) for name in "abc"]
        together = []
        for each in workers:
            each.runtime.subscribe(lambda: together.append(sum(len(ready(worker)) for worker in workers)))
        for _ in range(2):
            assert all(await asyncio.gather(*(complete(each, each.node_id) for each in workers)))
        await eventually(lambda: sum(len(ready(each)) for each in workers) == 1)
        assert max(together) == 1


@pytest.mark.slow
async def test_a_server_of_unknown_size_loads_beside_another_workers_pin(tmp_path):
    catalogue = stand_in("pinned", tmp_path) + stand_in("unknown", tmp_path, size="")
    async with (
        worker_with(tmp_path, catalogue, node_id="w1", memory="shared:200MB") as first,
        worker_with(tmp_path, catalogue, node_id="w2", memory="shared:200MB") as second,
    ):
        await first.runtime.load("pinned", is_pinned=True)
        await eventually(lambda: second.runtime.core.catalogue.get("unknown").memory_bytes < 200_000_000)
        assert await complete(second, "unknown")
        assert ready(first) == {"pinned"}
