"""The tuning value and the rule switches: what they accept, that they reach decisions, and that recordings keep them."""

import math
import random
import re
from dataclasses import replace
from pathlib import Path

import pytest
from placement_cases import MODELS, worker
from recorded_events import BEGINNING

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import InvalidField
from roost.cluster.view import ClusterView
from roost.scheduler import tuning as tuning_package
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import Reported
from roost.scheduler.recording.reader import RecordingReader
from roost.scheduler.recording.writer import RecordingWriter
from roost.scheduler.tuning.rules import RULES
from roost.scheduler.tuning.values import Tuning, tuning_with

REQUEST = PlacementRequest("r", "llama-7b", may_queue=True)


def scheduler_with_a_busy_worker(tuning):
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", tuning=tuning), rng=random.Random(1), records=DecisionRecords())
    decider.handle_event(Reported(worker("w", "llama-7b", slots=1, busy_slots=1), is_streamed=True), 0.0)
    return decider


@pytest.mark.parametrize(
    ("field", "setting"),
    [("disabled_rules", frozenset({"no-such-rule"})), ("lookahead_s", 0.0), ("lookahead_s", math.nan), ("demand_window_s", math.inf)],
)
def test_a_bad_setting_is_rejected_by_name(field, setting):
    with pytest.raises(InvalidField) as error:
        Tuning(**{field: setting})
    assert error.value.field == field


@pytest.mark.parametrize("tuning", [Tuning(disabled_rules=frozenset({"late-binding"})), Tuning(lookahead_s=60.0)])
def test_a_switch_or_a_constant_changes_the_decision(tuning):
    assert not isinstance(scheduler_with_a_busy_worker(Tuning()).schedule(REQUEST, 0.0), Decision)
    assert isinstance(scheduler_with_a_busy_worker(tuning).schedule(REQUEST, 0.0), Decision)


def test_the_explanation_names_the_rule_that_queued_the_request():
    decider = scheduler_with_a_busy_worker(Tuning())
    decider.schedule(REQUEST, 0.0)
    decider.handle_event(Reported(worker("w", "llama-7b", slots=1, sequence=2), is_streamed=True), 0.5)
    assert "late-binding" in decider.records.of("r")[-1].result.reason


def test_the_explanation_names_the_rule_that_chose_the_worker():
    decider = scheduler_with_a_busy_worker(Tuning())
    decider.handle_event(Reported(worker("w", "llama-7b", slots=1, busy_slots=1, queue_depth=50, sequence=2), is_streamed=True), 0.0)
    decider.handle_event(Reported(worker("idle", slots=1), is_streamed=True), 0.0)
    decision = decider.preview(REQUEST, 0.0)
    assert decision.worker_id == "idle"
    assert "queue-replica" in decision.reason


def test_a_recording_keeps_the_tuning():
    config = replace(BEGINNING.config, tuning=Tuning(disabled_rules=frozenset({"late-binding"}), lookahead_s=0.25))
    lines = RecordingWriter().first_lines(BEGINNING._replace(config=config)).splitlines(keepends=True)
    assert next(iter(RecordingReader().read(lines))).config == config


def test_settings_from_another_release_are_ignored():
    assert tuning_with({"no_such_s": 1.0, "disabled_rules": ["no-such-rule"], "lookahead_s": 0.25}) == Tuning(lookahead_s=0.25)


def test_every_switch_in_the_code_is_a_listed_rule_and_every_rule_has_one():
    sources = Path(tuning_package.__file__).parents[1].rglob("*.py")
    calls = [call for path in sources for call in re.findall(r"rules\.(?:apply|charge)\(\s*(\"[^\n]*)", path.read_text())]
    assert {name for call in calls for name in re.findall(r'"([a-z-]+)"', call)} == set(RULES)
