"""A recording replays to the same decisions in any process, with any policy and any history."""

import json
import os
import random
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from placement_cases import worker
from recorded_histories import CATALOGUE, History, entries_of

from roost.cluster.decision import Action, Decision, Tenant
from roost.cluster.errors import InvalidField
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler.recording import format1
from roost.scheduler.recording.compare import by_model, compare, summary
from roost.scheduler.recording.events import RecordedEvent, RecordedRejection, RecordedRequest, RecordedTimer, RecordingHeader
from roost.scheduler.recording.reader import BadRecording, RecordingReader
from roost.scheduler.recording.replay import Difference, verify
from roost.scheduler.recording.writer import RecordingWriter
from roost.scheduler.registry import policy_names

SUPPORT = Path(__file__).parents[1] / "support"
RECORDINGS = Path(__file__).parent / "recordings"


def recorded(policy: str = "expected-wait", seed: int = 1, steps: int = 200, **options: bool) -> str:
    history = History(policy, seed, **options)
    history.run_steps(steps)
    return history.files[0]


@pytest.mark.parametrize("policy", policy_names())
@settings(max_examples=10)  # of each policy
@given(seed=st.integers(0, 2**32), file_events=st.sampled_from((7, 60, 10**9)), booleans=st.tuples(st.booleans(), st.booleans()))
@pytest.mark.slow
@pytest.mark.sweep(1)
def test_a_replay_of_any_history_decides_the_same(policy: str, seed: int, file_events: int, booleans: tuple[bool, bool]) -> None:
    is_view_shared, can_send_commands = booleans
    history = History(policy, seed, file_events=file_events, is_view_shared=is_view_shared, can_send_commands=can_send_commands)
    history.run_steps(150)
    for text in history.files:
        result = verify(entries_of(text), random.Random)
        assert result.difference is None
        assert result.identical == result.decisions


@pytest.mark.parametrize("policy", policy_names())
def test_requests_queued_at_shutdown_get_the_same_result_in_a_replay(policy: str) -> None:
    history = History(policy, 111)  # where a request soon queues, whatever the policy
    history.run_steps(20)
    while not history.decider.dispatcher.count:
        history.run_steps(1)
    history.stop()
    result = verify(entries_of(history.files[0]), random.Random)
    assert (result.difference, result.identical) == (None, result.decisions)


def test_a_replay_shares_between_tenants_as_the_recorded_scheduler_did() -> None:
    history = History("expected-wait", 11, file_events=150)
    history.tenants = (Tenant("a", 3.0), Tenant("b", 1.0, 20), Tenant())
    history.run_steps(600)
    assert '"shares":' in history.files[-1]
    for text in history.files:
        result = verify(entries_of(text), random.Random)
        assert (result.difference, result.identical) == (None, result.decisions)


def test_a_tenant_queues_last_service_time_survives_a_round_trip() -> None:
    history = History("expected-wait", 111, file_events=7)
    history.run_steps(300)
    text = next(each for each in history.files if '"is_stuck":' in each)
    text = re.sub(r'"is_stuck":\w+', r'\g<0>,"served_at":1.5', text)
    header = next(iter(entries_of(text)))
    assert isinstance(header, RecordingHeader)
    assert text.startswith(RecordingWriter().first_lines(header))


def test_a_format_1_recording_replays_identically() -> None:
    """Recorded from real processes: 3 workers with 2 slots each, of which 1 is killed."""
    text = (RECORDINGS / "format-1-coordinator.jsonl").read_text()
    pairs = compare(entries_of(text), random.Random, "expected-wait")
    assert len(pairs) == sum(isinstance(each, format1.V1Placed) for each in entries_of(text)) > 20
    for each in pairs:
        recorded, today = each.recorded.answer, each.other.answer
        assert isinstance(recorded, Decision)
        assert isinstance(today, Decision)
        assert (recorded.worker_id, recorded.action) == (today.worker_id, today.action)


@pytest.mark.parametrize("name", ["coordinator", "expected-wait", "sidecar", "weighted-score-shared"])
def test_a_recording_made_under_older_rules_is_read_and_the_first_difference_is_named(name: str) -> None:
    """The current rules pool service times across workers, have later starvation deadlines, and may accept an older epoch."""
    result = verify(entries_of((RECORDINGS / f"format-1-{name}.jsonl").read_text()), random.Random)
    assert result.difference is not None
    assert result.difference.recorded != result.difference.replayed
    assert result.decisions > result.identical


@pytest.mark.parametrize("policy", policy_names())
def test_a_recording_survives_a_round_trip(policy: str) -> None:
    history = History(policy, 3, file_events=100)
    history.run_steps(400)
    for text in history.files:
        writer, again = RecordingWriter(), ""
        for each in entries_of(text):
            assert not isinstance(each, format1.Event)
            again += writer.first_lines(each) if isinstance(each, RecordingHeader) else writer.line(each)
        assert again == text


@pytest.mark.parametrize("policy", ["expected-wait", "weighted-score"])
def test_a_process_with_another_hash_seed_makes_the_same_decisions(policy: str) -> None:
    """Each process prints a recording and the result of its replay."""
    script = (
        "import random; from recorded_histories import History, entries_of; from roost.scheduler.recording.replay import verify;"
        f"history = History({policy!r}, 5, workers=40); history.run_steps(400); [text] = history.files;"
        "print(text, verify(entries_of(text), random.Random))"
    )
    first, second = (
        subprocess.check_output([sys.executable, "-c", script], cwd=SUPPORT, env={**os.environ, "PYTHONHASHSEED": hash_seed}, text=True)
        for hash_seed in ("1", "2")
    )
    assert first == second
    assert "difference=None" in first.splitlines()[-1]


def test_a_changed_decision_is_the_first_difference() -> None:
    lines = recorded().splitlines(keepends=True)
    number = next(
        index
        for index, line in enumerate(lines[2:], 2)
        if json.loads(line)["op"] == "ask" and "worker" in json.loads(line).get("answer", {})
    )
    changed = json.loads(lines[number])
    changed["answer"]["wait_s"] += 0.25
    lines[number] = json.dumps(changed) + "\n"
    result = verify(RecordingReader().read(lines), random.Random)
    assert result.identical < result.decisions
    assert isinstance(result.difference, Difference)
    assert isinstance(result.difference.recorded, Decision)
    assert isinstance(result.difference.replayed, Decision)
    assert result.difference.recorded.estimated_wait_s == result.difference.replayed.estimated_wait_s + 0.25
    assert result.difference.number == result.identical + 1


def test_a_torn_last_line_is_left_out_and_noted() -> None:
    text = recorded()
    reader = RecordingReader()
    whole = len(list(entries_of(text)))
    assert len(list(reader.read(text[:-9].splitlines(keepends=True)))) == whole - 1
    assert f"line {len(text.splitlines())} " in reader.note


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "--record"),
        ("hello\n", "--record"),
        ('{"model": "llama-7b"}\n', "--record"),
        ('{"roost_recording": 99}\n', "format 99"),
        ('{"roost_recording": 1}\n{}\n', "line 1: "),
        ('{"roost_recording": 2}\n{}\n', "line 1: "),
    ],
)
def test_a_file_that_is_not_a_recording_is_rejected(text: str, why: str) -> None:
    with pytest.raises(BadRecording) as rejection:
        list(entries_of(text))
    assert why in str(rejection.value)


@pytest.mark.parametrize(
    "line", ["nonsense\n", "[]\n", '{"op": "dance"}\n', '{"op": "time"}\n', '{"op": "report", "node_id": "w", "slots": 0}\n']
)
def test_a_line_in_the_middle_that_cannot_be_read_is_named(line: str) -> None:
    lines = recorded().splitlines(keepends=True)
    lines[5] = line
    with pytest.raises(BadRecording) as rejection:
        list(RecordingReader().read(lines))
    assert "line 6: " in str(rejection.value)


def test_a_recording_with_a_truncated_header_is_rejected() -> None:
    with pytest.raises(BadRecording) as rejection:
        list(entries_of(recorded()[:600]))
    assert "truncated" in str(rejection.value)


def test_a_report_that_repeats_the_last_one_is_short() -> None:
    writer = RecordingWriter()
    history = History("random", 1)
    header = next(entries_of(history.files[0]))
    assert isinstance(header, RecordingHeader)
    writer.first_lines(header)
    state = worker("w", "llama-7b", "phi-2", catalogue=CATALOGUE)
    first = writer.line(RecordedEvent(Reported(state, is_streamed=True, stream=1), 1.0))
    second = writer.line(RecordedEvent(Reported(replace(state, sequence=2, catalogue=None), is_streamed=True, stream=1), 2.0))
    again = writer.line(RecordedEvent(Reported(replace(state, sequence=3), is_streamed=True, stream=1), 3.0))
    assert "llama-7b" in first
    assert second == '{"op":"report","node_id":"w","sequence":2,"stream":1,"now":2.0}\n'
    assert again == '{"op":"report","node_id":"w","sequence":3,"catalogue":0,"stream":1,"now":3.0}\n'


@pytest.mark.parametrize("other", policy_names())
@pytest.mark.parametrize("policy", ["weighted-score", "expected-wait"])
@pytest.mark.slow
@pytest.mark.sweep(4)
def test_every_request_has_an_outcome_under_both_policies(policy: str, other: str) -> None:
    text = recorded(policy, 8, 600)
    pairs = compare(entries_of(text), random.Random, other)
    assert len(pairs) == sum(isinstance(each, RecordedRequest) for each in entries_of(text))
    totals = summary(pairs)
    for side in (totals.recorded, totals.other):
        assert side.served + side.cold_starts + side.refused + side.gave_up + side.still_waiting == len(pairs)
    assert sum(each.requests for each in by_model(pairs).values()) == len(pairs)
    recorded_answers = [each.answer for each in entries_of(text) if isinstance(each, RecordedRequest)]
    recorded_answers += [
        answer for each in entries_of(text) if isinstance(each, RecordedEvent | RecordedTimer) for _, answer in each.answers
    ]
    assert totals.recorded.refused == sum(isinstance(answer, RecordedRejection) for answer in recorded_answers)
    assert totals.recorded.served == sum(isinstance(answer, Decision) and answer.action is Action.SERVE for answer in recorded_answers)


def test_the_same_policy_gives_the_same_result_if_no_request_queues() -> None:
    """The two runs draw different backoff jitter for a failing worker, but this history has no request in that window."""
    text = recorded("weighted-score", 1, 500, may_queue=False)
    totals = summary(compare(entries_of(text), random.Random, "weighted-score"))
    assert totals.different == 0
    assert totals.recorded == totals.other


def test_an_unknown_policy_is_rejected_with_the_valid_names() -> None:
    with pytest.raises(InvalidField, match=r"'best' is not one of expected-wait, .*round-robin"):
        compare(entries_of(recorded(steps=1)), random.Random, "best")


def test_a_replay_explains_what_was_decided() -> None:
    text = recorded(steps=300)
    records = DecisionRecords(10_000)
    verify(entries_of(text), random.Random, records=records)
    placed = next(each for each in entries_of(text) if isinstance(each, RecordedRequest) and isinstance(each.answer, Decision))
    (record,) = records.of(placed.request.request_id)
    assert record.result == placed.answer
    assert record.considered[0].entry.node_id == placed.answer.worker_id
    assert record.decided_at == placed.now
