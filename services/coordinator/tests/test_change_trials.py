"""What a failed change goes back to, if it has overtaken another whose outcome is still open."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from roost.cluster.config_entries import FAILED, MODEL, ConfigEntry
from roost.coordinator.admin.change_trials import ChangeTrial, ChangeTrials

ADDED = ConfigEntry(MODEL, "chat", settings_json=json.dumps({"source": "hf:org/chat-GGUF:Q8_0"}), revision=2)
OVERRIDE = replace(ADDED, settings_json=json.dumps({"idle_unload_s": 60}))
WORKED = replace(ADDED, revision=1)


@pytest.mark.parametrize(("first", "second", "expected"), [(WORKED, ADDED, WORKED), (None, OVERRIDE, None), (None, ADDED, ADDED)])
async def test_an_undo_goes_back_to_what_has_worked_but_removes_no_added_model(first, second, expected):
    worker = SimpleNamespace(changes={"chat": SimpleNamespace(stage=FAILED)}, digests={})
    trials = ChangeTrials(SimpleNamespace(connected=lambda _: [worker], is_behind=lambda _: False), None)
    await trials.begin(ChangeTrial("chat", "chat", 2, first))
    await trials.begin(ChangeTrial("chat", "chat", 3, second))
    assert [each.previous for each in trials.failed()] == [expected]
