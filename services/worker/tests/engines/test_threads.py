"""Models get the worker's cores, and their threads do not spin for long."""

import json

import psutil
import pytest
from engine_subjects import needs_xllamacpp
from one_call import Token, run_on, text_request
from server_worker import complete, processes_of, stand_in, worker_with
from tiny_gguf import write_tiny_gguf

from roost.cluster.replica import Replica
from roost.infra.process import cpu_limit

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def six_cores(monkeypatch):
    monkeypatch.setattr(cpu_limit, "usable_cores", lambda: 6)
    for name in ("OMP_WAIT_POLICY", "GOMP_SPINCOUNT", "KMP_BLOCKTIME"):
        monkeypatch.delenv(name, raising=False)


def loaded(running):
    return running.runtime.host.model_of(running.runtime.core.cache.get(Replica("m")))


@needs_xllamacpp
@pytest.mark.parametrize(
    ("settings", "keys", "threads"), [({}, "", 6), ({"local_workers": 3}, "", 2), ({"threads": 4}, "", 4), ({}, "options.threads = 3", 3)]
)
async def test_a_gguf_model_gets_its_workers_share_of_the_cores(tmp_path, settings, keys, threads):
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf")}"\n{keys}', **settings) as running:
        assert await complete(running, "m")
        assert f";threads={threads};" in loaded(running).fingerprint
        assert psutil.Process(loaded(running).pid).environ()["OMP_WAIT_POLICY"] == "passive"


@pytest.mark.parametrize(("keys", "policy"), [("", "passive"), ('options.env.OMP_WAIT_POLICY = "active"', "active")])
async def test_a_started_server_gets_the_cores_and_spins_briefly_unless_its_entry_says_otherwise(tmp_path, keys, policy):
    async with worker_with(tmp_path, stand_in("m", tmp_path, more=f'options.env.THREADS = "{{threads}}"\n{keys}')) as running:
        await complete(running, "m")
        environment = processes_of(tmp_path)[-1].environ()
        assert (environment["THREADS"], environment["OMP_WAIT_POLICY"], "GOMP_SPINCOUNT" in environment) == ("6", policy, not keys)


@needs_xllamacpp
async def test_an_exact_model_gives_the_same_numbers_on_any_number_of_cores(tmp_path):
    entry, found = f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf", trained=2048)}"\nexact = true', []
    for settings in ({"threads": 1}, {}, {"local_workers": 2}, {"threads": 2}):
        async with worker_with(tmp_path, entry, **settings) as running:
            events = run_on(running.runtime, text_request(model="m", prompt="the cat sat " * 90, max_tokens=6, logprobs=1))
            found.append(([json.loads(each.delta) async for each in events if isinstance(each, Token)], loaded(running).fingerprint))
    assert found[0] == found[1] == found[2]
    assert found[3][1] != found[0][1]
