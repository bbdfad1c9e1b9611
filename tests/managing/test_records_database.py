"""Records are stored once, summed, read, removed and backed up alike in SQLite and PostgreSQL."""

import asyncio
import io
import math
import random
from collections import Counter
from functools import partial

import pytest

from roost.cluster.errors import InvalidField
from roost.coordinator.database import backup, record_reads, record_writes, running_records
from roost.coordinator.database.connection import Database
from roost.v1 import records_pb2 as wire

NOW, DAY = 1_900_000_000.0, 86_400


class Records:
    def __init__(self, location):
        self.database, self.sequence = Database(location), 0

    def run(self, work, **arguments):
        return asyncio.run(self.database.run(partial(work, **arguments), writes=work is not backup.back_up))

    def add(self, requests=(), events=(), now=NOW):
        self.sequence += 1
        batch = wire.RecordBatch(source="a", sequence=self.sequence, requests=requests, events=events)
        self.store(batch, now=now)
        return batch

    def store(self, *batches, now=NOW):
        self.run(record_writes.store, batches=batches, now=now, model_of=lambda model, _: model)

    def usage(self, *by, **chosen):
        return list(self.run(record_reads.usage, request=wire.GetUsageRequest(filter=chosen, by=by)).totals)

    def requests(self, **fields):
        request, found = wire.ListRequestsRequest(**fields), []
        while True:
            page = self.run(record_reads.requests, request=request)
            found, request.page = [*found, *page.requests], page.next
            if not page.next:
                return found

    def events(self):
        return list(self.run(record_reads.model_events, request=wire.ListModelEventsRequest()).events)


@pytest.fixture
def records(database):
    records = Records(database)
    yield records
    records.database.close()


def drawn(count, seed=1):
    rng = random.Random(seed)
    return [
        wire.RecordedRequest(
            at=NOW - rng.randrange(40) * 7200,  # many share an instant
            request_id=str(number),
            key=rng.choice("abc"),
            tenant=rng.choice(["", "shop"]),
            model=rng.choice("mn"),
            outcome=rng.choice(["ok", "ok", "cancelled", "no_capacity"]),
            prompt_tokens=rng.randrange(2**32),
            output_tokens=rng.randrange(100),
            queued_s=rng.random() * 2,
            decode_s=0.5,
        )
        for number in range(count)
    ]


def test_totals_equal_the_sum_of_the_records_and_a_repeated_batch_counts_once(records):
    requests = drawn(300)
    first, second = records.add(requests[:100]), records.add(requests[100:])
    records.store(first, second, second)
    expected = Counter()
    for each in requests:
        expected[each.key, each.model] += each.prompt_tokens
    assert {(total.key, total.model): total.prompt_tokens for total in records.usage("key", "model")} == expected
    [total] = records.usage()
    assert (total.requests, total.failed, total.busy_s) == (300, sum(each.outcome == "no_capacity" for each in requests), 150)
    today = [each for each in requests if each.at // DAY == NOW // DAY and each.key == "a"]
    assert [total.requests for total in records.usage("day", since=NOW, key="a")] == [len(today)]
    assert records.usage(until=NOW // DAY * DAY, since=NOW - DAY, key="nobody")[0].requests == 0
    by_period = {(total.key, len(total.period)): total.tokens for total in records.run(record_reads.key_tokens, since=0, now=NOW)}
    assert by_period["a", 10] == sum(each.prompt_tokens + each.output_tokens for each in today)
    assert records.run(record_reads.key_tokens, since=NOW + 3600, now=NOW) == []


def test_pages_and_filters_return_each_matching_request_once_and_newest_first(records):
    records.add(requests := drawn(200))
    for fields, matches in (
        ({}, lambda _: True),
        ({"filter": {"key": "a", "model": "m"}}, lambda each: (each.key, each.model) == ("a", "m")),
        ({"filter": {"since": NOW - DAY, "until": NOW, "tenant": "shop"}}, lambda each: each.tenant and NOW - DAY <= each.at < NOW),
        ({"outcome": "failed"}, lambda each: each.outcome == "no_capacity"),
        ({"outcome": "ok", "min_wait_s": 1.5}, lambda each: each.outcome == "ok" and each.queued_s >= 1.5),
        ({"min_wait_s": 0.5}, lambda each: each.queued_s >= 0.5),
    ):
        found = records.requests(limit=7, **fields)
        assert sorted(each.request_id for each in found) == sorted(each.request_id for each in requests if matches(each))
        assert [each.at for each in found] == sorted((each.at for each in found), reverse=True)
    for page in ("x", "1_2_3", "nan_1", f"1_{2**70}"):
        with pytest.raises(InvalidField):
            records.requests(page=page)
    with pytest.raises(InvalidField):
        records.usage("worker")


def test_a_record_that_a_database_would_reject_does_not_block_its_batch(records):
    odd = wire.RecordedRequest(at=math.inf, model="a\0b", key="k" * 9000, prompt_tokens=2**64 - 1, decode_s=math.nan)
    records.add([odd, *drawn(2)])
    assert records.usage()[0].requests == len(records.requests()) == 3


def test_old_records_go_and_their_totals_stay(records, monkeypatch):
    monkeypatch.setattr(record_writes, "REMOVED_AT_ONCE", 20)
    records.add(requests := drawn(200), [wire.ModelEvent(at=NOW - 2 * DAY), wire.ModelEvent(at=NOW)])
    totals = records.usage("day", "key")
    while records.run(record_writes.remove_old, before=NOW - DAY, now=NOW):
        pass
    assert len(records.requests()) == sum(each.at >= NOW - DAY for each in requests)
    assert (len(records.events()), records.usage("day", "key")) == (1, totals)


def test_retention_bounds_a_sqlite_file(tmp_path):
    records, sizes = Records(str(tmp_path / "roost.db")), []
    for day in range(12):
        now = NOW + day * DAY
        records.add([wire.RecordedRequest(at=now - number, key="a", model="m", outcome="ok") for number in range(1500)], now=now)
        records.run(record_writes.remove_old, before=now - 2.5 * DAY, now=now)
        sizes.append(records.run(lambda connection: connection.exec_driver_sql("PRAGMA page_count").scalar()))
    records.database.close()
    assert sizes[-1] < 1.1 * sizes[4]


def test_a_lost_worker_gets_one_unload_for_each_model_that_it_held(records):
    steps = [("w", "a", "loaded"), ("w", "b", "loaded"), ("w", "a", "unloaded"), ("v", "c", "loaded"), ("w", "d", "loaded")]
    records.add(events=[wire.ModelEvent(at=NOW + at, worker=step[0], model=step[1], event=step[2]) for at, step in enumerate(steps)])
    for at in (3.5, 3.5, 3.75):  # d was loaded by its next run
        records.run(record_writes.record_lost, lost_at={"w": NOW + at})
    assert [(each.worker, each.model, each.seconds) for each in records.events() if each.reason == "worker_lost"] == [("w", "b", 2.5)]


def test_a_lost_worker_gets_an_unload_for_each_replica_that_was_left(records):
    steps = [(0, "loaded", 9), (1, "loaded", 9), (2, "loaded", 9), (3, "unloaded", 2), (4, "load_failed", 1)]
    records.add(events=[wire.ModelEvent(at=NOW + at, worker="w", model="a", event=event, seconds=seconds) for at, event, seconds in steps])
    for _ in range(2):
        records.run(record_writes.record_lost, lost_at={"w": NOW + 5})
    assert sorted(each.seconds for each in records.events() if each.reason == "worker_lost") == [3, 5]


def test_a_worker_that_was_only_cut_off_keeps_its_models_in_the_history(records):
    records.add(events=[wire.ModelEvent(at=NOW - 100, worker="w", model="m", event="loaded")])
    records.run(record_writes.record_lost, lost_at={"w": NOW - 50})
    records.run(record_writes.record_returned, started_at={"w": NOW - 10})  # a new run
    assert [each.event for each in records.events()] == ["unloaded", "loaded"]
    records.run(record_writes.record_returned, started_at={"w": NOW - 200})
    assert [each.event for each in records.events()] == ["loaded"]


def test_storing_a_batch_needs_no_statement_that_older_sqlite_lacks(tmp_path):
    def traced(connection):
        connection.connection.driver_connection.set_trace_callback(statements.append)
        record_writes.store(connection, [wire.RecordBatch(source="a", sequence=1, requests=drawn(2))], NOW, lambda model, _: model)

    records, statements = Records(str(tmp_path / "roost.db")), []
    records.run(traced)
    assert len(records.requests()) == 2
    assert not [each for each in statements if "RETURNING" in each]
    records.database.close()


@pytest.mark.parametrize("seed", range(3))
def test_a_running_request_counts_once_however_its_reports_and_its_gateways_silences_fall(records, seed):
    rng, expected, last_reports = random.Random(seed), {}, {}
    for sequence in range(1, 40):
        run_id = rng.choice([each for each in range(1, 12) if each not in expected] or [sequence + 100])
        record = wire.RecordedRequest(
            run_id=run_id, at=NOW - run_id, key="a", model=rng.choice("mn"), outcome="gateway_lost", output_tokens=sequence
        )
        batch = wire.RecordBatch(source="a", sequence=sequence, running=[record])
        last_reports[run_id] = record
        if rng.random() < 0.2:
            expected[run_id] = batch.requests.add(run_id=run_id, at=record.at, key="a", model="m", outcome="ok", output_tokens=500)
        records.store(batch, batch)
        if rng.random() < 0.4:
            records.run(running_records.count_silent, before=NOW + 1, now=NOW)
    records.run(running_records.count_silent, before=NOW + 1, now=NOW)
    final = (last_reports | expected).values()
    assert sorted((each.at, each.output_tokens) for each in records.requests()) == sorted((each.at, each.output_tokens) for each in final)
    assert {each.model: each.requests for each in records.usage("model")} == Counter(each.model for each in final)
    [total], tokens = records.usage(), sum(each.output_tokens for each in final)
    assert (total.output_tokens, total.failed) == (tokens, len(last_reports) - len(expected))
    assert {each.tokens for each in records.run(record_reads.key_tokens, since=0.0, now=NOW)} == {tokens}


def test_a_report_is_no_record_while_its_gateway_is_heard_from(records):
    records.store(wire.RecordBatch(source="a", sequence=1, running=[wire.RecordedRequest(run_id=1, at=NOW, output_tokens=5)]))
    records.run(running_records.count_silent, before=NOW - 1, now=NOW)
    assert not records.requests()


def test_a_backup_keeps_records_and_totals(records, tmp_path):
    batch, file, other = records.add(drawn(50), [wire.ModelEvent(at=NOW, model="m")]), io.BytesIO(), Records(str(tmp_path / "other.db"))
    before = records.requests(), records.usage("day", "key"), records.events()
    records.run(backup.back_up, file=file)
    for each in (other, records):
        file.seek(0)
        each.run(backup.restore, file=file)
        each.store(batch)
        assert (each.requests(), each.usage("day", "key"), each.events()) == before
    other.database.close()
