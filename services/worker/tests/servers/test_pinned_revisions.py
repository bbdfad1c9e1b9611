"""The commit that a name has in the cluster is asked only of the model's own repository."""

from dataclasses import replace
from itertools import pairwise

import pytest

from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.hub_pin import HubPin
from roost.worker.engines.command.command_line import revision_of, template_of

COMMIT = "a" * 40
PINNED = ModelSpec("m", "command", "hf:org/model", preset="vllm", hub_pin=HubPin(COMMIT, is_from_record=True))


@pytest.mark.parametrize(
    ("preset", "args", "revision", "tokenizer_revision"),
    [
        ("vllm", (), COMMIT, None),
        ("vllm", ("--tokenizer", "org/other"), COMMIT, "main"),
        ("vllm", ("--tokenizer=org/other", "--tokenizer-revision", "v2"), COMMIT, "v2"),
        ("vllm", ("--hf_config_path=org/other",), "main", None),
        ("sglang", ("--tokenizer-path", "org/other"), "main", None),
        ("sglang", ("--tokenizer-path", "/tokenizers/other"), COMMIT, None),
    ],
)
def test_another_repository_in_the_arguments_is_not_asked_for_the_models_commit(preset, args, revision, tokenizer_revision):
    spec = replace(PINNED, preset=preset, args=args)
    flags = dict(pairwise(template_of(spec).command))
    assert (revision_of(spec), flags.get("--tokenizer-revision")) == (revision, tokenizer_revision)
