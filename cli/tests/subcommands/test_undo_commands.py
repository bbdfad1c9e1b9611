"""The command that `roost models show` prints for a change puts the former settings back."""

import copy
import json
import shlex

import pytest

from roost.cli.catalogue_text import apply_settings
from roost.cli.subcommands.model_changes import former_lines
from roost.cluster.config_entries import FORMER, MODEL, ConfigEntry
from roost.coordinator.admin.former_settings import replaced_values


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"options": {"chat_template": 'it\'s\n"so" \\n \x1b', "seed": 1}}, {"options": {"chat_template": "{{", "seed": 1}}),
        ({"variants": {"qwen2.5-x": {"system": "a"}}}, {"variants": {"qwen2.5-x": {"system": "b"}}}),
        ({}, {"variants": {"fast": {"system": "Be brief."}}, "min_copies": 1}),
        ({"request": {"defaults": {"tools": [{"type": "function", "function": {"name": "a"}}]}}}, {}),
        ({"request": {"defaults": {"response_format": "json"}}}, {"request": {"defaults": {"response_format": {"type": "text"}}}}),
        ({"options": {"env": {"A.B": "1", "C": ""}}}, {"options": {"env": {"A.B": "2"}}}),
    ],
)
def test_the_printed_command_restores_the_settings(before, after):
    change = {"at": 0, "settings": dict(replaced_values(before, after))}
    *_, command = former_lines(ConfigEntry(MODEL, "m", details_json=json.dumps({FORMER: [change]})))
    apply_settings(settings := copy.deepcopy(after), shlex.split(command)[4:], removes_empty=True)
    assert settings == before


@pytest.mark.parametrize("before", [{"args": ["--api-key", "hush"]}, {"options.env.HF_TOKEN": "hush"}])
def test_no_command_shows_a_removed_secret_or_stores_a_placeholder_for_it(before):
    text = "\n".join(former_lines(ConfigEntry(MODEL, "m", details_json=json.dumps({FORMER: [{"at": 0, "settings": before}]}))))
    assert "hush" not in text
    assert "roost models set" not in text
