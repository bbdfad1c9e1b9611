"""An entry that was shown without its secrets cannot be written back."""

import json

import pytest

from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.lineage import Lineage
from roost.cluster.redaction import without_secrets
from roost.coordinator.admin.stored import Stored
from roost.coordinator.admin.validation import WriteRules


def test_a_write_with_a_hidden_secret_is_refused():
    settings = {"preset": "vllm", "source": "hf:org/repo", "options": {"env": {"HF_TOKEN": "hush"}}}
    entry = ConfigEntry(MODEL, "m", settings_json=without_secrets(json.dumps(settings)))
    rules = WriteRules(overlay=None, read_only=(), known=frozenset(), has_trusting_worker=True, now=0.0)
    with pytest.raises(InvalidField) as refusal:
        rules.check_put(Stored(Lineage(), "", {}), entry)
    assert refusal.value.field == "options.env.HF_TOKEN"
