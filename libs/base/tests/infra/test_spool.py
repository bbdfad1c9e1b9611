"""The spool keeps batches across a restart, within its bound, and counts what it loses."""

import asyncio

import grpc
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

from roost.cluster.lineage import Lineage
from roost.infra.records.sender import RecordSender
from roost.infra.records.spool import BLOCK_BYTES, Spool
from roost.v1.records_pb2 import AddRecordsResponse, RecordBatch
from roost.v1.records_pb2_grpc import RecordsServicer, add_RecordsServicer_to_server


def batch(sequence, source="a1"):
    return RecordBatch(source=source, sequence=sequence, requests=[{"key": "k"}] * 3)


def sequences(spool):
    return [found.sequence for found in map(spool.read, spool.waiting) if found is not None]


async def test_saved_batches_are_found_again_in_order_until_they_are_stored(tmp_path):
    spool = Spool(tmp_path, CollectorRegistry())
    for sequence in range(1, 13):
        spool.add(batch(sequence))
    spool.remove_oldest(1)
    await spool.save()
    spool.remove_oldest(1)
    other = Spool(tmp_path, CollectorRegistry())
    assert sequences(other) == list(range(3, 13))
    other.remove_oldest(10)
    assert sequences(spool) == list(tmp_path.iterdir()) == []


async def test_a_full_spool_and_a_damaged_file_count_as_dropped(tmp_path):
    spool = Spool(tmp_path, registry := CollectorRegistry(), max_bytes=2 * BLOCK_BYTES)
    for sequence in (1, 2, 3):
        spool.add(batch(sequence))
    await spool.save()
    min(tmp_path.iterdir()).write_bytes(b"roost records 1\n\xff")
    assert sequences(spool) == sequences(spool) == [2]
    assert registry.get_sample_value("roost_records_dropped_total") == 6
    spool.remove_oldest(2)
    assert [path.suffix for path in tmp_path.iterdir()] == [".damaged"]


async def test_batches_stay_in_memory_if_the_folder_cannot_be_written(tmp_path):
    (tmp_path / "file").touch()
    spool = Spool(tmp_path / "file/spool", CollectorRegistry())
    spool.add(batch(1))
    await spool.save()
    assert sequences(spool) == [1]


class Coordinator(RecordsServicer):
    def __init__(self):
        self.stored = asyncio.Queue()

    async def AddRecords(self, request, context):
        for each in request.batches:
            self.stored.put_nowait((each.source, each.sequence))
        return AddRecordsResponse()

    GetUsage = ListRequests = ListModelEvents = AddRecords


async def test_an_unreadable_file_is_sent_later_in_order_and_a_newer_versions_file_stays(tmp_path):
    spool = Spool(tmp_path / "spool", CollectorRegistry())
    for each in (batch(1), batch(2), batch(1, "b2"), batch(1, "c3")):
        spool.add(each)
    await spool.save()
    unreadable, _, newer, _ = (each.path for each in spool.waiting)
    newer.write_bytes(b"roost records 2\nnew")
    server, coordinator = grpc.aio.server(), Coordinator()
    add_RecordsServicer_to_server(coordinator, server)
    sender = RecordSender(
        [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"], None, tmp_path, registry := CollectorRegistry(), Lineage
    )
    unreadable.rename(tmp_path / "away")
    unreadable.mkdir()  # fails a read even for root
    await server.start()
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S), sender.running():
            assert await coordinator.stored.get() == ("c3", 1)
            unreadable.rmdir()
            (tmp_path / "away").rename(unreadable)
            assert [await coordinator.stored.get() for _ in range(2)] == [("a1", 1), ("a1", 2)]
    finally:
        await server.stop(None)
    assert list((tmp_path / "spool").iterdir()) == [newer]
    assert registry.get_sample_value("roost_records_dropped_total") == 0
