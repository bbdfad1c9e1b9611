"""Roost leaves a field to the server where it cannot know better."""

import json

import pytest

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.errors import InvalidField
from roost.relay.routes import CHAT, HttpRequest
from roost.worker.engines.forward.server_quirks import check_seed
from roost.worker.engines.upstream.request_body import UpstreamBody

PROVIDER = 'source = "http://127.0.0.1:9/v1"\n'
SGLANG = 'preset = "sglang"\nsource = "hf:org/repo"\n'


def spec_of(entry):
    return parse_catalogue(f"[models.a]\n{entry}", "models.toml").get("a")


def names_sent(entry, fields):
    return set(UpstreamBody(HttpRequest(CHAT.path, json.dumps(fields).encode()), "a", spec_of(entry)).names)


def test_a_listed_route_keeps_the_servers_own_names():
    fields = {"random_seed": 1, "parameters": {"top_k": 1}}
    assert names_sent(f'{PROVIDER}options.routes = "{CHAT.path}"', fields) >= fields.keys()
    assert "seed" in names_sent(PROVIDER, {"random_seed": 1})


@pytest.mark.parametrize("more", ['command = ["start-sglang", "{port}"]', 'args = ["--config=server.yaml"]'])
def test_a_seed_is_rejected_only_if_roost_knows_all_of_sglangs_arguments(more):
    check_seed(spec_of(SGLANG + more), {"seed": 1}.get)
    with pytest.raises(InvalidField):
        check_seed(spec_of(SGLANG), {"seed": 1}.get)
