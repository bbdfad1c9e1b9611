"""Each key and token owns its prompt cache and stored responses on real llama.cpp, unless it names a tenant."""

import itertools
import subprocess
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import needs
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from managed_cluster import managed_cluster
from serve_process import serving
from tiny_gguf import TINY_KINDS
from unique_ports import free_port

pytestmark = [pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("callers apart")]

NUMBERS = itertools.count()
PATHS = ("/chat/completions", "/completions", "/responses", "/messages")


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("apart")
    (models := folder / "models").mkdir()
    TINY_KINDS["dense"](models / "m.gguf", trained=4096, only_words=True)
    with serving(folder, models) as served:
        yield served


def key_of(served, name, *flags):
    return {"authorization": f"Bearer {served.roost('api-keys', 'create', name, *flags).split()[0]}"}


def letter():
    """Return a prompt whose first words no earlier one has."""
    return f"{next(NUMBERS)} " * 3 + "ba de fi go " * 150


def reuses(served, headers, text, path=PATHS[0], model="m", **fields):
    prompt = {"/completions": {"prompt": text}, "/responses": {"input": text}}.get(path, {"messages": [{"role": "user", "content": text}]})
    limit = {"max_output_tokens": 16} if path == "/responses" else {"max_tokens": 2}
    usage = served.http.post(path, json={"model": model, **prompt, **limit, **fields}, headers=headers).raise_for_status().json()["usage"]
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
    return details.get("cached_tokens", usage.get("cache_read_input_tokens", 0)) > 100


@pytest.mark.e2e
def test_a_key_reuses_only_its_own_prompts_on_every_route(served):
    ada, eve = key_of(served, "ada"), key_of(served, "eve")
    for path in PATHS:
        text = letter()
        assert [reuses(served, each, text, path) for each in (ada, ada, eve, {}, {})] == [False, True, False, False, True], path


def test_a_key_cannot_state_another_owner(served):
    text, member, stranger = letter(), key_of(served, "member", "--tenant", "shop"), key_of(served, "shop")
    assert not reuses(served, member, text)
    assert not reuses(served, stranger | {"x-roost-tenant": "shop"}, text, user="shop", prompt_cache_key="shop", cache_prompt=True)
    assert reuses(served, key_of(served, "colleague", "--tenant", "shop"), text)


def test_a_new_key_with_a_revoked_keys_name_inherits_nothing(served):
    text, first = letter(), key_of(served, "again")
    body = {"model": "m", "input": text, "max_output_tokens": 16}
    path = f"/responses/{served.http.post('/responses', json=body, headers=first).json()['id']}"
    assert served.http.get(path, headers=first).is_success
    assert served.http.get(path).status_code == 404

    served.roost("api-keys", "revoke", "again")
    second = key_of(served, "again")
    assert served.http.get(path, headers=second).status_code == served.http.delete(path, headers=second).status_code == 404
    assert not reuses(served, second, text, "/responses")


@needs("llama-server")
def test_a_server_that_assigns_its_own_slots_reuses_prompts_only_while_it_has_one_owner(tmp_path):
    TINY_KINDS["dense"](tmp_path / "m.gguf", trained=4096, only_words=True)
    (models := tmp_path / "models.toml").write_text(f"""
        [models.m]
        engine = "command"
        preset = "llama.cpp"
        source = "path:{tmp_path / "m.gguf"}"
        size = "100MB"
        args = ["--parallel", "1"]
    """)
    with serving(tmp_path, models, PATH=SEARCH_PATH) as served:
        ada, eve, text = key_of(served, "ada"), key_of(served, "eve"), letter()
        assert [reuses(served, ada, text) for _ in range(2)] == [False, True]
        for path in PATHS:
            reuses(served, ada, text, path)
            assert not reuses(served, eve, text, path), path


@needs("llama-server")
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_server_that_outlives_roost_gives_a_keys_prompt_to_nobody(tmp_path, is_revoked):
    def is_up():
        with suppress(httpx.TransportError):
            return httpx.get(f"{url}/health", trust_env=False).is_success

    TINY_KINDS["dense"](tmp_path / "m.gguf", trained=4096, only_words=True)
    url, text = f"http://127.0.0.1:{(port := free_port())}", letter()
    (models := tmp_path / "models.toml").write_text(f'[models.m]\nengine = "openai"\nsource = "{url}/v1#m"\nsize = "100MB"')
    command = ["llama-server", "--model", tmp_path / "m.gguf", "--port", str(port), "--parallel", "1", "--alias", "m", "--threads", "1"]
    with subprocess.Popen(command, env={"PATH": SEARCH_PATH}, stderr=subprocess.DEVNULL) as server:
        try:
            eventually(is_up)
            with serving(tmp_path, models) as served:
                own = letter()
                assert [reuses(served, {}, own) for _ in range(2)] == [False, True]
                reuses(served, key_of(served, "ada"), text)
                if is_revoked:
                    served.roost("api-keys", "revoke", "ada")
            with serving(tmp_path, models) as served:
                assert not reuses(served, {}, text)
        finally:
            server.kill()


@pytest.mark.sweep(0)
def test_keys_stay_apart_across_gateways_through_gossip_and_after_a_workers_death(tmp_path):
    def check():
        text = letter()
        assert not reuses(gateways[0], ada, text)
        eventually(lambda: reuses(gateways[1], ada, text))
        assert not reuses(gateways[0], eve, text)
        body = {"model": "m", "input": "ba", "max_output_tokens": 16}
        path = f"/responses/{gateways[0].http.post('/responses', json=body, headers=ada).json()['id']}"
        eventually(lambda: gateways[1].http.get(path, headers=ada).is_success)
        assert [each.http.get(path, headers=eve).status_code for each in gateways] == [404, 404]

    (models := tmp_path / "models").mkdir()
    TINY_KINDS["dense"](models / "m.gguf", trained=4096, only_words=True)
    with managed_cluster(tmp_path) as cluster, ExitStack() as clients:
        sidecars = {name: cluster.processes.start_sidecar(name) for name in ("w1", "w2")}
        for name, sidecar in sidecars.items():
            cluster.start_worker(name, f"--models={models}", f"--sidecar={sidecar}")
        targets = f"roost://{cluster.address}/{','.join(sidecars.values())}"
        urls = [cluster.start_gateway("--require-keys", name=name, targets=targets).url for name in ("g1", "g2")]
        options = {"timeout": HANG_TIMEOUT_S, "trust_env": False}
        gateways = [SimpleNamespace(http=clients.enter_context(httpx.Client(base_url=f"{url}/v1", **options))) for url in urls]
        cluster.await_subscribers(4)
        ada, eve = ({"authorization": f"Bearer {cluster.admin('put', 'key', name, {}).secret}"} for name in ("ada", "eve"))
        check()
        cluster.processes.kill("coordinator")
        check()
        body = {"model": "m", "prompt": "ba", "max_tokens": 1}
        cluster.processes.kill(gateways[0].http.post("/completions", json=body, headers=ada).headers["x-roost-worker"])
        check()
