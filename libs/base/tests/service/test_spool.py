"""The spool keeps batches across a restart, within its bound, and counts what it loses."""

from prometheus_client import CollectorRegistry

from roost.service.records.spool import BLOCK_BYTES, Spool
from roost.v1.records_pb2 import RecordBatch


def batch(sequence):
    return RecordBatch(source="a1", sequence=sequence, requests=[{"key": "k"}] * 3)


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
    min(tmp_path.iterdir()).write_bytes(b"roost records 2\n")
    assert sequences(spool) == sequences(spool) == [2]
    assert registry.get_sample_value("roost_records_dropped_total") == 6


async def test_batches_stay_in_memory_if_the_folder_cannot_be_written(tmp_path):
    (tmp_path / "file").touch()
    spool = Spool(tmp_path / "file/spool", CollectorRegistry())
    spool.add(batch(1))
    await spool.save()
    assert sequences(spool) == [1]
