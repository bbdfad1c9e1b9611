"""`roost serve` as a real process, with the real llama.cpp and tiny models."""

import json
import os
import re
import signal
import socket
import string
import subprocess
import sys
from contextlib import suppress

import httpx
import psutil
import pytest
import typer
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from serve_process import ROOST, flags, running, serving
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf
from unique_ports import free_gateway_port, free_ports

from roost.cli.local.serve_settings import ServeOptions, serve_settings
from roost.cli.subcommands.serve import serve
from roost.infra.process.memory_limit import machine_memory_bytes
from roost.worker.model_files.store.validation import MIN_HOLE_BYTES

SLOW_MODEL = '[models.slow]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\noptions = { profile = "small-l40s" }\n'


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.fixture
def models(tmp_path):
    pytest.importorskip("xllamacpp")
    (tmp_path / "models").mkdir()
    write_tiny_gguf(tmp_path / "models/tiny.gguf")
    return tmp_path / "models"


@pytest.fixture
def busy_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.slow
@pytest.mark.e2e
def test_one_process_serves_a_folder_and_its_console_and_follows_new_files(models, tmp_path):
    with serving(tmp_path, models) as served:
        assert served.process.children() == []
        assert served.complete("tiny").json()["usage"]["completion_tokens"] == 4
        assert len(served.process.children(recursive=True)) == 1
        assert httpx.get(served.server.printed(r"http://\S+/console/")[0], trust_env=False).status_code == 200
        write_tiny_gguf(models / "later.gguf")
        eventually(lambda: served.models() == {"tiny", "later"})
        eventually(lambda: served.complete("later").is_success)
        assert served.server.stop() == 0
    assert len(served.server.output.read_text().splitlines()) < 10
    assert "later" in (tmp_path / "state/serve.log").read_text()


@pytest.mark.slow
def test_other_commands_work_against_it_and_a_restart_keeps_the_api_up(models, tmp_path):
    with serving(tmp_path, models / "tiny.gguf") as served:
        for command in ("generate tiny ba --max-tokens 2", "state", "models", "usage", "logs tiny", "doctor", "restart worker-1"):
            served.roost(*command.split())
        assert served.process.children() == []
        assert served.complete("tiny").is_success
        assert_another_user_is_refused(served)


AS_ANOTHER_USER = """
import os, sys, grpc
from roost.v1 import admin_pb2, admin_pb2_grpc
os.setuid(65534)
try:
    admin_pb2_grpc.AdminStub(grpc.insecure_channel(sys.argv[1])).ListEntries(admin_pb2.ListEntriesRequest(kind="key"), timeout=60)
except grpc.RpcError as error:
    print(error.code().name)
"""


def assert_only_its_owner_manages(served, folder):
    """Check a cluster that requires keys."""
    [console] = re.findall(r"(http://\S+)/console/", (folder / "output").read_text())
    token = {"Authorization": f"Bearer {(folder / 'state/metrics.token').read_text().strip()}"}
    calls = (("metrics", {}), ("console/admin/keys", {}), ("metrics", token))
    assert [served.http.get(f"{console}/{path}", headers=headers).status_code for path, headers in calls] == [401, 401, 200]
    assert_another_user_is_refused(served)


def assert_another_user_is_refused(served):
    if os.geteuid() == 0:  # only root can play another user
        command = [sys.executable, "-c", AS_ANOTHER_USER, served.coordinator]
        assert subprocess.check_output(command, text=True, timeout=HANG_TIMEOUT_S, env=clean_environment()).strip() == "PERMISSION_DENIED"


@pytest.mark.slow
def test_keys_and_usage_survive_a_stop_in_a_database_that_was_named_once(models, tmp_path):
    with serving(tmp_path, models, "--require-keys", ROOST_COORDINATOR_DATABASE=str(tmp_path / "elsewhere.db")) as served:
        key = f"Bearer {served.roost('api-keys', 'create', 'ada').strip()}"
        assert served.complete("tiny", authorization=key).is_success
        assert_only_its_owner_manages(served, tmp_path)
    with serving(tmp_path, models, "--require-keys", ROOST_COORDINATOR_DATABASE=str(tmp_path / "mistyped.db")) as served:
        assert served.complete("tiny", authorization=key).is_success
    with serving(tmp_path, models, "--require-keys") as served:
        assert "ada" in served.roost("usage")
        assert [served.complete("tiny").status_code, served.complete("tiny", authorization=key).status_code] == [401, 200]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL], ids=lambda number: number.name)
@pytest.mark.sweep(2)
def test_no_model_outlives_it_and_no_stream_delays_its_end(number, models, tmp_path):
    server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{port}"]
    tables = f'[models.tiny]\nsource = "path:{models / "tiny.gguf"}"\n[models.own]\ncommand = {json.dumps(server)}\nsize = "50MB"\n'
    (tmp_path / "health").touch()
    (tmp_path / "models.toml").write_text(tables + SLOW_MODEL)
    with serving(tmp_path, "models.toml") as served:
        served.roost("load", "tiny")
        served.roost("load", "own")
        children = served.process.children(recursive=True)
        assert len(children) >= 2
        body = {"model": "slow", "prompt": "ba", "max_tokens": 2000, "stream": True}
        with served.http.stream("POST", "/completions", json=body) as response:
            next(lines := response.iter_lines())
            served.process.send_signal(number)
            assert served.server.process.wait(HANG_TIMEOUT_S) == (-number if number is signal.SIGKILL else 0)
            if number is not signal.SIGKILL:
                assert any('"error"' in line for line in lines)
        eventually(lambda: all(map(has_ended, children)))
    assert "Traceback" not in served.server.output.read_text()


@pytest.mark.slow
def test_under_nohup_it_survives_a_hangup(models, tmp_path):
    with running(tmp_path, ["nohup", *ROOST, "serve", models, *flags(tmp_path)]) as served:
        served.process.send_signal(signal.SIGHUP)
        assert served.complete("tiny").is_success
        assert served.server.process.poll() is None


@pytest.mark.slow
def test_only_the_http_api_listens_on_the_given_host(models, tmp_path):
    with serving(tmp_path, models, "--host=0.0.0.0", ROOST_WORKER_HOST="0.0.0.0", ROOST_COORDINATOR_HOST="0.0.0.0") as served:
        listening = [each.laddr for each in served.process.net_connections() if each.status == psutil.CONN_LISTEN]
        assert [each.port for each in listening if each.ip != "127.0.0.1"] == [served.http.base_url.port]
        served.server.printed("roost api-keys create")
        assert served.complete("tiny").status_code == 401


@pytest.mark.slow
def test_an_exposed_api_needs_no_key_if_the_user_declines(models, tmp_path):
    with serving(tmp_path, models, "--host=0.0.0.0", "--no-require-keys") as served:
        assert served.complete("tiny").is_success


@pytest.mark.slow
def test_a_bad_edit_is_shown_on_the_terminal_and_changes_nothing(tmp_path):
    (tmp_path / "models.toml").write_text(SLOW_MODEL)
    with serving(tmp_path, "models.toml") as served:
        (tmp_path / "models.toml").write_text("[models")
        served.server.printed(r"models\.toml.*line 1")
        assert served.models() == {"slow"}
        assert "line 1" in served.roost("restart", "worker-1", code=1)
        assert served.models() == {"slow"}
        assert "--models" in served.roost("doctor", code=1)
        (tmp_path / "models.toml").write_text(SLOW_MODEL.replace("slow", "mended"))
        eventually(lambda: served.models() == {"mended"})
        served.roost("doctor")
        assert str(tmp_path / "models.toml") in served.roost("models", "set", "mended", "min_copies=1", code=2)
        eventually(lambda: "catalogue_reloaded" in (tmp_path / "state/serve.log").read_text())
    assert (tmp_path / "state/serve.log").read_text().count("added=['mended']") == 1


@pytest.mark.slow
def test_a_background_response_keeps_an_end_that_begins_one_of_the_models_stop_strings(models, tmp_path):
    stops = json.dumps([f"{letter}!" for letter in string.ascii_lowercase])
    entry = f'[models.m]\nsource = "path:{models / "tiny.gguf"}"\n[models.m.variants.stops]\ndefaults.stop = {stops}\n'
    (tmp_path / "models.toml").write_text(entry)
    with serving(tmp_path, "models.toml") as served:

        def text(model, **fields):
            body = {"model": model, "prompt": "ba", "max_tokens": 5, "temperature": 0, **fields}
            return served.http.post("/completions", json=body).json()["choices"][0]["text"]

        assert text("m") == text("m", service_tier="flex") == text("stops", service_tier="flex")


@pytest.fixture
def large_models(models):
    """Pad the model to 40% of the RAM."""
    with (models / "tiny.gguf").open("r+b") as file:  # sparse, but larger holes would count as an unfinished download
        for offset in range(machine_memory_bytes() * 4 // 10, file.seek(0, os.SEEK_END), -MIN_HOLE_BYTES):
            os.pwrite(file.fileno(), b"x", offset)
    yield models
    (models / "tiny.gguf").unlink()


@pytest.mark.slow
@pytest.mark.theory  # llama.cpp reads the whole file
@pytest.mark.sweep(0)
def test_it_answers_from_a_file_of_40_percent_of_the_ram(large_models, tmp_path):
    with serving(tmp_path, large_models) as served:
        assert served.complete("tiny").is_success


@pytest.mark.slow
@pytest.mark.sweep(0)
def test_a_local_cluster_takes_a_model_that_one_process_takes(large_models, tmp_path):
    with serving(tmp_path, large_models) as served:
        assert "worker-1" in served.roost("schedule", "tiny")
    up = ["up", "--models", large_models, f"--base-worker-port={free_ports(4)}", "--no-metrics", "--log-dir=logs", "--state-dir=up"]
    with running(tmp_path, [*ROOST, *up]) as cluster:
        assert "worker-" in cluster.roost("schedule", "tiny")


@pytest.mark.slow
async def test_a_second_one_is_refused_and_told_how_to_run_beside_the_first(roost, models, tmp_path):
    with serving(tmp_path, models) as served:
        second = await roost("serve", *flags(tmp_path))
        assert (second.code, "--state-dir" in second.err) == (2, True)
        assert served.complete("tiny").is_success


@pytest.mark.parametrize("flag", ["--port", "--console-port", "--coordinator-port"])
async def test_a_chosen_port_that_is_in_use_is_an_error_that_names_its_flag(flag, roost, busy_port, tmp_path):
    done = await roost("serve", *flags(tmp_path), f"{flag}={busy_port}")
    assert (done.code, re.findall(r"--[a-z-]+", done.err)) == (2, [flag])


@pytest.mark.parametrize("name", ["absent", "empty", "broken.toml", "broken.gguf", "model.bin"])
async def test_unusable_models_are_an_error_that_names_them(name, roost, tmp_path):
    (tmp_path / "empty").mkdir()
    (tmp_path / "model.bin").write_bytes(b"GGUF\3\0\0\0")
    for each in ("broken.toml", "broken.gguf"):
        (tmp_path / each).write_text("<html>Not found</html>")
    done = await roost("serve", str(tmp_path / name), *flags(tmp_path))
    assert (done.code, done.out) == (2, "")
    assert name in done.err
    assert "Traceback" not in done.err


def test_a_flag_overrides_a_variable_which_overrides_the_default(monkeypatch, tmp_path):
    for name, value in {"WORKER_THREADS": "3", "WORKER_MEMORY": "1GB", "GATEWAY_DRAIN_TIMEOUT_S": "9"}.items():
        monkeypatch.setenv(f"ROOST_{name}", value)
    _, worker, gateway = serve_settings(ServeOptions(memory="2GB", state_dir=tmp_path, port=0, console_port=0, coordinator_port=0))
    assert (worker.threads, worker.memory, worker.drain_timeout_s, gateway.drain_timeout_s) == (3, 2_000_000_000, 0, 9)


def test_a_default_port_that_is_in_use_gives_way_to_a_free_one(tmp_path):
    port = free_gateway_port()
    options = ServeOptions(state_dir=tmp_path, port=port, console_port=0, coordinator_port=0)
    assert serve_settings(options).gateway.port == port + 1000
    with socket.create_server(("127.0.0.1", port + 1000)):
        assert serve_settings(options).gateway.port == 0


@pytest.mark.parametrize("package", ["uvicorn", "xllamacpp"])
def test_a_missing_extra_is_an_error_with_its_install_command(package, monkeypatch, capsys, tmp_path):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(typer.Exit) as ended:
        serve([str(tmp_path)])
    assert ended.value.exit_code == 1
    assert re.search(r"install.*(gateway|llamacpp)", capsys.readouterr().err)


@pytest.mark.slow
def test_the_start_warns_of_models_that_cannot_load_and_suggests_one_that_generates(tmp_path):
    write_tiny_gguf(tmp_path / "text.gguf")
    subprocess.run([*ROOST, "models", "add", "text", "--source", "./text.gguf"], cwd=tmp_path, env=clean_environment(), check=True)
    entries = {"embedder": write_tiny_bert(tmp_path / "bert.gguf"), "absent": tmp_path / "typo.gguf"}
    with (tmp_path / "models.toml").open("a") as file:
        file.writelines(f'\n[models.{name}]\nsource = "path:{path}"\n' for name, path in entries.items())
        file.write(f'[models.large]\nsource = "path:{tmp_path / "text.gguf"}"\nsize = "2GB"\n')
    with running(tmp_path, [*ROOST, "serve", "models.toml", "--memory=1GB", "--console-port=0", f"--state-dir={tmp_path}"]) as served:
        assert served.server.printed(r"roost generate (\S+)")[1] == "text"
        assert set(re.findall(r"model_cannot_load.*?model=(\w+)", served.server.output.read_text())) == {"absent", "large"}
        assert (served.complete("text").status_code, served.complete("embedder").json()["error"]["param"]) == (200, "model")


LIKE_MACOS = """
import builtins, ctypes, io, os, resource, sys

def refuse(*_):
    raise ValueError("current limit exceeds maximum limit")

def hiding(function):
    def call(path=".", *rest, **named):
        if not isinstance(path, int) and os.fsdecode(path).startswith(("/proc", "/sys")):
            raise FileNotFoundError(2, "No such file or directory", path)
        return function(path, *rest, **named)
    return call

class WithoutPrctl(ctypes.CDLL):
    def __getitem__(self, name):
        if name in ("prctl", "capget"):
            raise AttributeError(name)
        return (lambda *_: -1) if name == "sysctlbyname" else super().__getitem__(name)

import asyncio, grpc, numpy, psutil, uvloop, sysconfig, urllib.request  # these were built for Linux
sysconfig.get_config_vars()
sys.platform, resource.setrlimit, ctypes.CDLL = "darwin", refuse, WithoutPrctl
builtins.open = io.open = hiding(io.open)
os.listdir, os.scandir, os.stat = map(hiding, (os.listdir, os.scandir, os.stat))
del os.sched_getaffinity
"""


@pytest.mark.slow
def test_it_starts_where_setrlimit_refuses_and_there_is_no_procfs_prctl_or_cgroup(models, tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(LIKE_MACOS)
    with serving(tmp_path, models, PYTHONPATH=str(tmp_path / "site")) as served:
        assert served.complete("tiny").json()["usage"]["completion_tokens"] == 4
        assert served.server.stop() == 0
    assert "sitecustomize" not in served.server.output.read_text()
