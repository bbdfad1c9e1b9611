"""Only its worker can call a started server, which inherits no secret that it does not need. The servers here are stand-ins."""

import asyncio
import json
import sys
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from gpu_worker import preset, seen_by
from server_worker import STAND_IN, complete, ready, stand_in, worker_with

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.memory.pools import Footprint
from roost.infra.http.client import HttpClient
from roost.worker.engines.command.address import reserve_address
from roost.worker.engines.command.command_line import is_relayed, template_of
from roost.worker.engines.command.config_file import read_config
from roost.worker.engines.command.environment import server_environment
from roost.worker.engines.command.presets import PRESETS
from roost.worker.engines.socket_folder import new_socket_folder
from roost.worker.engines.upstream.pool import ConnectionPool

LOCAL = 'preset = "vllm"\nsource = "path:/weights"\n'
NEEDED = dict.fromkeys(
    ("CUDA_HOME", "NCCL_DEBUG", "VLLM_MAX_TOKENS_PER_EXPERT", "LD_LIBRARY_PATH", "https_proxy", "CC", "HF_HOME", "TRITON_CACHE_DIR"), "x"
) | dict.fromkeys(("VLLM_SHARED_EXPERTS_STREAM_TOKEN_THRESHOLD", "MOONCAKE_CONFIG_PATH", "RADV_PERFTEST"), "x")
SECRETS = dict.fromkeys(("HF_TOKEN", "DATABASE_URL", "OPENAI_API_KEY", "VLLM_PROD", "OLLAMA_API_KEY", "ROOST_TOKEN"), "secret")


def spec_of(entry):
    return parse_catalogue(f"[models.a]\n{entry}", "models.toml").get("a")


@pytest.mark.parametrize(
    ("entry", "passed"),
    [
        (LOCAL, set()),
        ('preset = "llama.cpp"\nsource = "hf:org/repo/file.gguf"', set()),
        ('command = ["bin/serve", "{port}", "/models/a"]', set()),
        ('preset = "vllm"\nsource = "hf:org/repo"', {"HF_TOKEN"}),
        (f'{LOCAL}args = ["--tokenizer", "org/repo"]', {"HF_TOKEN"}),
        ('command = ["llama-server", "--port", "{port}", "-hf", "org/repo:Q4_K_M"]', {"HF_TOKEN"}),
        ('command = ["docker", "run", "-e", "OPENAI_API_KEY", "-e", "ROOST_TOKEN", "image", "{port}"]', {"OPENAI_API_KEY"}),
        (f'{LOCAL}options.api_key_env = "VLLM_PROD"', {"VLLM_PROD"}),
        (f'{LOCAL}options.env = {{ DB = "${{DATABASE_URL}}", OWN = "${{ROOST_TOKEN}}" }}', {"DB"}),
    ],
)
def test_a_server_gets_what_its_runtime_reads_and_only_the_secrets_that_its_entry_needs(entry, passed):
    spec = spec_of(entry)
    environment = server_environment(spec, template_of(spec), NEEDED | SECRETS, {"VLLM_PROD"})
    assert NEEDED.items() <= environment.items()
    assert {name for name, value in environment.items() if value == "secret"} == passed


async def test_another_models_key_is_withheld_whatever_its_name(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_PROD", "secret")
    monkeypatch.setenv("VLLM_LOGGING_LEVEL", "DEBUG")
    other = '[models.other]\nsource = "http://127.0.0.1:1/v1"\noptions.api_key_env = "VLLM_PROD"\n'
    async with worker_with(tmp_path, stand_in("a", tmp_path) + other) as running:
        seen = await seen_by(running, "a")
    assert ("VLLM_PROD" in seen["env"], seen["env"]["VLLM_LOGGING_LEVEL"]) == (False, "DEBUG")
    assert seen["key"] == f"Bearer {seen['env']['LLAMA_API_KEY']}" == f"Bearer {seen['env']['VLLM_API_KEY']}"


@pytest.mark.parametrize("kind", ["vllm", "transformers"])
async def test_a_presets_server_opens_no_port_and_its_private_folder_goes_with_it(tmp_path, kind):
    async with worker_with(tmp_path, preset("a", tmp_path, kind)) as running:
        process = psutil.Process((await seen_by(running, "a"))["pid"])
        [folder] = {Path(each.laddr).parent for each in process.net_connections("unix") if each.laddr}
        assert not process.net_connections("tcp")
        assert folder.stat().st_mode & 0o777 == 0o700
    assert not folder.exists()


async def test_a_command_may_listen_on_a_socket(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path).replace("{port}", "{socket}")) as running:
        assert json.loads(await complete(running, "a"))["model"] == "a"


async def test_sglang_gets_a_key_that_the_list_of_processes_does_not_show(tmp_path):
    (tmp_path / "sglang").mkdir()
    (tmp_path / "sglang/launch_server.py").write_text(f"import runpy, sys\nsys.argv[1:1] = ['0']\nrunpy.run_path({STAND_IN!r})\n")
    (tmp_path / "sitecustomize.py").write_text("import os\nos.environ['OWN_SITE'] = 'ran'\n")
    options = f'{{ program = "{sys.executable}", env = {{ PYTHONPATH = "{tmp_path}", HF_HUB_OFFLINE = "1" }} }}'
    async with worker_with(tmp_path, f'[models.a]\npreset = "sglang"\nsource = "hf:org/repo"\noptions = {options}') as running:
        seen = await seen_by(running, "a")
        key = seen["key"].removeprefix("Bearer ")
        assert f"--api-key={key}" in seen["argv"]
        assert key not in " ".join(psutil.Process(seen["pid"]).cmdline())
        assert seen["env"]["OWN_SITE"] == "ran"


@pytest.mark.parametrize("more", ["options.port = 8123", 'options.host = "127.0.0.2"', 'stop_command = ["docker", "stop", "a"]'])
def test_an_entry_that_needs_a_port_gets_one_with_a_key(more):
    line = template_of(spec_of(LOCAL + more))
    assert (line.uses("socket"), line.uses("port"), line.env["VLLM_API_KEY"]) == (False, True, "{key}")


def test_a_container_gets_the_key_from_the_environment():
    command = template_of(spec_of('command = ["docker", "run", "-p", "127.0.0.1:{port}:8000", "image"]')).command
    assert "--env=VLLM_API_KEY" in command[2 : command.index("image")]
    assert "{key}" not in " ".join(command)


def test_the_prefix_of_whisper_cpps_routes_is_in_no_message():
    spec = spec_of('preset = "whisper.cpp"\nsource = "path:/weights.bin"')
    with ExitStack() as held:
        address = reserve_address(spec, template_of(spec), {}, held)
    server = address.server(spec, "a")
    assert server.root_url.endswith(f"/{address.key}")
    assert address.key not in str(server)


@pytest.mark.parametrize("name", ["long" * 30, "missing/folder"])
def test_a_temporary_folder_that_cannot_hold_a_socket_is_passed_over(tmp_path, monkeypatch, name):
    (tmp_path / ("long" * 30)).mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / name))
    with ExitStack() as held:
        assert tmp_path not in new_socket_folder(held).parents


@pytest.mark.skipif(sys.platform != "linux", reason="macOS refuses connections beyond the backlog")
async def test_more_requests_at_once_than_a_sockets_backlog_all_arrive():
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        writer.close()

    with ExitStack() as held:
        path = str(new_socket_folder(held) / "api.sock")
        async with await asyncio.start_unix_server(respond, path, backlog=1), HttpClient(socket_path=path) as client:
            pool = ConnectionPool(client, "http://localhost")
            exchanges = [pool.send("GET", "/", (), b"", lambda: None) for _ in range(20)]
            for exchange in exchanges:
                while not (exchange.is_complete or exchange.error):
                    await exchange.changed()
            pool.close()
    assert [exchange.status for exchange in exchanges] == [200] * 20


@pytest.mark.parametrize(
    "pasted",
    [
        "--host 0.0.0.0 --port 8000",
        "--host=:: --port=8000 --uds /tmp/open.sock",
        "--ho 0.0.0.0 --ssl_keyfile key.pem --ssl-certfile=cert.pem",
        "--request-path /open --inference-path /inference --api-prefix /llama",
        "-m /elsewhere/weights.gguf --model={file} --api-key=",
    ],
)
@pytest.mark.parametrize("kind", PRESETS)
def test_a_pasted_address_changes_neither_where_a_presets_server_listens_nor_its_key(kind, pasted):
    entry = f'preset = "{kind}"\nsource = "path:/weights.gguf"\nargs = '
    plain, spec = (spec_of(entry + json.dumps([*words, "--seed", "1"])) for words in ([], pasted.split()))
    spec.check_args()
    assert template_of(spec) == template_of(plain)
    assert is_relayed(spec) == is_relayed(plain)


async def test_a_pasted_name_and_key_are_the_ones_that_the_worker_sends(tmp_path):
    args = 'args = ["--served_model_name", "Org/Name", "other", "--api-key=mine", "--port", "1"]'
    async with worker_with(tmp_path, preset("a", tmp_path, "vllm", args)) as running:
        seen = await seen_by(running, "a")
    assert (seen["model"], seen["key"]) == ("Org/Name", "Bearer mine")


@pytest.mark.parametrize(
    ("args", "named"), [(["--model-path", "some/other"], "--model-path"), (["--api-key", "..."], "secret"), (["--headless"], "--headless")]
)
async def test_a_stored_entry_with_impossible_args_fails_alone_and_starts_nothing(tmp_path, args, named):
    catalogue = preset("a", tmp_path, "sglang", f"args = {json.dumps(args)}") + stand_in("b", tmp_path)
    async with worker_with(tmp_path, catalogue) as running:
        await complete(running, "b")
        with pytest.raises(ModelLoadFailed, match=named):
            await complete(running, "a")
        assert ready(running) == {"b"}


def with_config(folder, text, *args):
    (folder / "vllm.yaml").write_text(text)
    return f"args = {json.dumps(['--config', str(folder / 'vllm.yaml'), *args])}\n"


async def test_a_config_files_key_is_sent_and_its_tls_is_refused(tmp_path):
    more = with_config(tmp_path, "api-key: mine\nport: 8000\nssl-certfile: cert.pem")
    async with worker_with(tmp_path, preset("a", tmp_path, "vllm", more), vllm_spare=False) as running:
        with pytest.raises(ModelLoadFailed, match="ssl-certfile"):
            await complete(running, "a")
        assert running.runtime.host.logs.get("a") is None
    with_config(tmp_path, "api-key: mine\nport: 8000")
    async with worker_with(tmp_path, preset("a", tmp_path, "vllm", more), vllm_spare=False) as running:
        assert (await seen_by(running, "a"))["key"] == "Bearer mine"


@pytest.mark.parametrize(
    ("config", "args", "entry", "key"),
    [
        ("api_key: [first, second]", [], LOCAL, "first"),
        ("api-key: 1234", [], 'command = ["vllm", "serve", "--port", "{port}"]\n', "1234"),
        ("api-key: config", ["--api-key", "flag"], LOCAL, "flag"),
        ("api-key: config", [], LOCAL + 'options.env.VLLM_API_KEY = "variable"\n', "config"),
        ("uds: /open.sock\nheadless: false", [], LOCAL + 'options.env.VLLM_API_KEY = "${MINE}"\n', "variable"),
        ("[not, yaml", ["--api-key", "flag"], LOCAL, "flag"),
    ],
)
def test_the_worker_sends_the_key_that_vllm_will_demand(tmp_path, config, args, entry, key):
    spec = spec_of(entry + with_config(tmp_path, config, *args))
    with ExitStack() as held:
        assert reserve_address(spec, template_of(spec), {"MINE": "variable"}, held, read_config(spec)).key == key


@pytest.mark.parametrize("config", ["uds: /open.sock", "ssl_keyfile: key.pem", "headless: true", "grpc: true"])
def test_a_config_file_that_would_hide_the_server_is_refused(tmp_path, config):
    with pytest.raises(ModelLoadFailed):
        read_config(spec_of(LOCAL + with_config(tmp_path, config) + 'options.host = "127.0.0.1"'))


@pytest.mark.parametrize(("args", "key"), [([], "variable"), (["--api-key", "flag,other"], "flag")])
def test_the_worker_sends_the_key_that_llama_cpp_will_demand(args, key):
    spec = spec_of(f'preset = "llama.cpp"\nsource = "path:/m.gguf"\nargs = {json.dumps(args)}\noptions.env.LLAMA_API_KEY = "${{MINE}}"')
    with ExitStack() as held:
        assert reserve_address(spec, template_of(spec), {"MINE": "variable"}, held).key == key


@pytest.mark.parametrize(
    ("config", "args", "is_refused"),
    [
        ("pipeline-parallel-size: 2", [], True),
        ("data_parallel_size: 2\ntensor-parallel-size: 2", [], True),
        ("pipeline-parallel-size: 2", ["--pipeline-parallel-size", "2"], False),
        ("pipeline-parallel-size: 2\ndistributed-executor-backend: ray", [], False),
        ("tensor-parallel-size: 2", [], False),
    ],
)
def test_a_config_file_that_asks_for_gpus_which_the_server_would_not_get_is_refused(tmp_path, config, args, is_refused):
    on_cpu = spec_of(LOCAL + with_config(tmp_path, config, *args))
    assert read_config(on_cpu)
    with pytest.raises(ModelLoadFailed, match="args") if is_refused else nullcontext():
        read_config(replace(on_cpu, footprint=Footprint(1, 1, 0)))
