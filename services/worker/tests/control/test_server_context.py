"""A remote model's context length goes from its server's model list to the scheduler's, and limits nothing."""

import json

import pytest

from roost.cluster.catalogue import Catalogue, LiveCatalogue, ModelSpec
from roost.cluster.models.known_models import KnownModels
from roost.worker.engines.openai.listing import listed_models

REMOTE = ModelSpec("remote", "openai", "http://127.0.0.1:1/v1#m", context_tokens=0)
LIMITED = ModelSpec("limited", "openai", REMOTE.source, context_tokens=100)


@pytest.mark.parametrize(
    ("fields", "tokens"),
    [
        ({"max_model_len": 8192}, 8192),
        ({"meta": {"n_ctx": 4096, "n_ctx_train": 32768}}, 4096),
        ({"meta": {"n_ctx_train": 32768}}, 0),
        *(({"max_model_len": bad, "meta": bad}, 0) for bad in (None, -1, 2**40, "8192", True)),
    ],
)
def test_the_context_length_is_read_from_the_model_list(fields: dict[str, object], tokens: int) -> None:
    assert listed_models(json.dumps({"data": [{"id": "m", **fields}]}))["m"].context_tokens == tokens


@pytest.mark.parametrize("is_own", [True, False])
def test_the_scheduler_lists_what_any_worker_has_learned(*, is_own: bool) -> None:
    written = Catalogue([REMOTE, LIMITED])
    worker, known = LiveCatalogue(written), KnownModels(written.catalogue_models() if is_own else ())
    known.share(tuple(worker.as_reported(lambda _: 0.0)), None)  # another worker, which has not checked the model
    assert [worker.set_server_context(spec, 8192) for spec in (LIMITED, REMOTE, REMOTE)] == [False, True, False]
    worker.set_names(written)
    shared = known.share(tuple(worker.as_reported(lambda _: 0.0)), None)
    assert {name: model.context_tokens for name, model in known.union().items()} == {"limited": 100, "remote": 8192}
    assert worker.get("remote") == REMOTE
    known.release(shared)
    assert known.union()["remote"].context_tokens == 0
