"""The `command` engine, with real processes of a stand-in server."""

import asyncio
import json
import signal
import socket
import subprocess
import sys

import psutil
import pytest
from installed_servers import is_alive
from server_worker import OFFLINE, complete, eventually, processes_of, ready, stand_in, worker_with
from unique_ports import free_port

from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, ModelTooLarge
from roost.worker.core.cache.peaks import MAX_OVERRUNS
from roost.worker.engines.command import crash_backoff

MB = 1_000_000


def size_of(running, model):
    return running.runtime.core.catalogue.get(model).memory_bytes


def assert_nothing_left(running, folder):
    assert not processes_of(folder)
    assert running.reporter.state().memory_used_bytes == 0


async def test_arguments_and_environment_reach_the_server_as_text(tmp_path, monkeypatch):
    monkeypatch.setenv("ROOST_SOMETHING_SECRET", "1")
    weights = tmp_path / "odd {port} $(name).bin"
    weights.write_bytes(b"x")
    words = ["{name}", "{file}", "; rm -rf $HOME", '{"a": 1}', "${port}"]
    more = f'source = "path:{weights}"\noptions.env.KEY = "{{key}}"\noptions.env.ON = true\noptions.served_name = "other"'
    async with worker_with(tmp_path, stand_in("a", tmp_path, *words, more=more)) as running:
        seen = json.loads(await complete(running, "a"))
    assert seen["argv"] == ["a", str(weights), *words[2:]]
    assert (seen["model"], seen["key"], seen["env"]["ON"]) == ("other", f"Bearer {seen['env']['KEY']}", "true")
    assert "ROOST_SOMETHING_SECRET" not in seen["env"]
    assert not processes_of(tmp_path)


async def test_servers_swap_within_the_budget_and_their_sizes_are_measured_and_kept(tmp_path):
    catalogue = stand_in("a", tmp_path, "mb=50", size="") + stand_in("b", tmp_path, "mb=50", size="95MB")
    async with worker_with(tmp_path, catalogue) as running:
        assert size_of(running, "a") == 100 * MB  # unknown, so it loads alone
        for model in "aba":
            await complete(running, model)
            await eventually(lambda model=model: size_of(running, model) < 90 * MB)
            assert (ready(running), len(processes_of(tmp_path))) == ({model}, 1)
        measured = size_of(running, "a")
        assert measured > 50 * MB
        assert running.reporter.state().memory_used_bytes == measured
    async with worker_with(tmp_path, catalogue) as running:
        assert size_of(running, "a") >= measured
        assert size_of(running, "b") < 90 * MB
    async with worker_with(tmp_path, catalogue.replace("mb=50", "mb=51")) as running:
        assert size_of(running, "b") == 95 * MB


async def test_a_server_that_grows_evicts_others_and_at_last_is_replaced(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path) + stand_in("b", tmp_path, "mb=30", size="50MB")) as running:
        await complete(running, "b")
        await complete(running, "a", "grow=55")
        await eventually(lambda: ready(running) == {"a"} and len(processes_of(tmp_path)) == 1)
        await complete(running, "a", "grow=60")
        await eventually(lambda: running.reporter.state().memory_used_bytes == 0)
        assert await complete(running, "a")


async def test_a_server_far_above_the_budget_finishes_its_response_first(tmp_path, monkeypatch):
    monkeypatch.setattr("roost.worker.engines.command.model.MEASURE_S", 0.05)
    async with worker_with(tmp_path, stand_in("a", tmp_path)) as running:
        held = asyncio.create_task(complete(running, "a", "wait=2"))
        grown = json.loads(await complete(running, "a", "grow=120"))["pid"]
        assert json.loads(await held)["pid"] == grown
        await eventually(lambda: not psutil.pid_exists(grown))
        assert await complete(running, "a")


async def test_a_model_that_never_fits_is_too_large_until_a_reload(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, "mb=120")) as running:
        for _ in range(MAX_OVERRUNS):
            assert await complete(running, "a")
            await eventually(lambda: running.reporter.state().memory_used_bytes == 0)
        with pytest.raises(ModelTooLarge):
            await complete(running, "a")
        await running.reload()
        assert await complete(running, "a")


async def test_a_missing_program_is_an_error_that_evicts_nothing(tmp_path):
    missing = '[models.b]\ncommand = ["no-such-server", "{port}"]\n'
    async with worker_with(tmp_path, stand_in("a", tmp_path) + missing) as running:
        await complete(running, "a")
        with pytest.raises(ModelLoadFailed, match="no-such-server"):
            await complete(running, "b")
        assert ready(running) == {"a"}


async def test_a_file_that_is_not_a_program_is_an_error(tmp_path):
    program = tmp_path / "server"
    program.write_bytes(b"\0\0")
    program.chmod(0o755)
    async with worker_with(tmp_path, f'[models.a]\ncommand = ["{program}", "{{port}}"]\n') as running:
        with pytest.raises(ModelLoadFailed, match="format"):
            await complete(running, "a")
        assert_nothing_left(running, tmp_path)


async def test_a_server_that_exits_shows_its_last_lines_and_backs_off(tmp_path, monkeypatch):
    monkeypatch.setattr(crash_backoff, "FIRST_DELAY_S", 3600.0)
    async with worker_with(tmp_path, stand_in("a", tmp_path, "exit", "daemon", more="options.stop_timeout_s = 0.1")) as running:
        for _ in range(4):
            with pytest.raises(ModelLoadFailed, match="unknown flag --bad"):
                await complete(running, "a")
            assert_nothing_left(running, tmp_path)

        def starts():
            return running.runtime.host.logs.get("a").since(0).count("stand-in is starting")

        assert starts() == 2
        await running.reload()
        await asyncio.sleep(0.6)  # the worker remembers a failed check for 0.5 s
        with pytest.raises(ModelLoadFailed):
            await complete(running, "a")
        assert starts() == 3


@pytest.mark.parametrize(
    ("faults", "more", "settings", "named"),
    [
        (["never_ready"], "options.ready_timeout_s = 1", {}, "ready_timeout_s"),
        (["never_ready", "ignore_term"], "options.stop_timeout_s = 0.2", {"load_timeout_s": 1}, "--load-timeout"),
        ([], 'options.ready_timeout_s = 1\noptions.ready_path = "/wrong"', {}, "options.ready_"),
    ],
)
async def test_a_server_that_never_gets_ready_is_stopped(tmp_path, faults, more, settings, named):
    async with worker_with(tmp_path, stand_in("a", tmp_path, *faults, more=more), **settings) as running:
        with pytest.raises(ModelLoadFailed, match=named):
            await complete(running, "a")
        assert_nothing_left(running, tmp_path)


async def test_a_server_without_a_health_route_is_ready_when_its_port_is(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, "never_ready", more='options.ready_path = "none"')) as running:
        assert await complete(running, "a")


async def test_a_cancelled_load_leaves_no_process(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, "never_ready")) as running:
        loading = asyncio.create_task(running.runtime.load("a"))
        await eventually(lambda: processes_of(tmp_path))
        assert await running.runtime.unload("a")
        with pytest.raises(ModelLoadFailed):
            await loading
        assert_nothing_left(running, tmp_path)


async def test_a_fixed_port_that_is_taken_is_an_error(tmp_path):
    port = free_port()
    catalogue = stand_in("a", tmp_path, more=f"options.port = {port}")
    async with worker_with(tmp_path, catalogue) as running:
        with socket.create_server(("127.0.0.1", port)), pytest.raises(ModelLoadFailed, match=str(port)):
            await complete(running, "a")
        assert_nothing_left(running, tmp_path)


async def test_models_that_share_a_fixed_port_take_turns(tmp_path):
    port = free_port()
    catalogue = "".join(stand_in(name, tmp_path, f"name={name}", more=f"options.port = {port}") for name in "ab")
    async with worker_with(tmp_path, catalogue + stand_in("other", tmp_path), memory="1GB") as running:
        await complete(running, "other")
        for names in ("a", "b", "abab"):
            for name, text in zip(names, await asyncio.gather(*(complete(running, name) for name in names)), strict=True):
                assert f"name={name}" in text
        assert ready(running) in ({"a", "other"}, {"b", "other"})


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all loopback addresses by default")
@pytest.mark.parametrize("ready_path", ["/health", "none"])
async def test_a_server_may_listen_on_another_address(tmp_path, ready_path):
    entry = stand_in("a", tmp_path, "host={host}", more=f'options.host = "127.0.0.2"\noptions.ready_path = "{ready_path}"')
    async with worker_with(tmp_path, entry) as running:
        assert "host=127.0.0.2" in await complete(running, "a")


async def test_an_unload_ends_a_server_that_ignores_sigterm_and_its_daemons(tmp_path):
    stopped = tmp_path / "stopped a"
    more = f'options.stop_timeout_s = 0.2\nstop_command = ["touch", "{tmp_path}/stopped {{name}}"]'
    async with worker_with(tmp_path, stand_in("a", tmp_path, "ignore_term", "daemon", more=more)) as running:
        await complete(running, "a")
        assert len(processes_of(tmp_path)) == 2
        await running.runtime.unload("a")
        assert_nothing_left(running, tmp_path)
    assert stopped.exists()


@pytest.mark.parametrize("prompt", ["crash", "hang"])
async def test_a_server_that_crashes_or_hangs_is_replaced_and_its_output_stays_private(tmp_path, prompt):
    more = "options.check_timeout_s = 3\noptions.stop_timeout_s = 0.1" if prompt == "hang" else ""
    async with worker_with(tmp_path, stand_in("a", tmp_path, more=more)) as running:
        with pytest.raises(EngineFailed) as caught:
            await complete(running, "a", prompt)
        assert caught.value.is_model_lost
        assert "private" not in str(caught.value)
        assert await complete(running, "a")
        assert len(processes_of(tmp_path)) == 1


async def test_a_killed_supervisor_takes_its_server_along(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path)) as running:
        await complete(running, "a")
        processes_of(tmp_path)[0].parent().kill()
        await eventually(lambda: not processes_of(tmp_path) and not ready(running))


async def test_a_route_that_the_preset_lacks_is_rejected_before_the_load(tmp_path):
    async with worker_with(tmp_path, stand_in("a", tmp_path, more='preset = "whisper.cpp"')) as running:
        with pytest.raises(InvalidField, match="/v1/audio/transcriptions"):
            await complete(running, "a")
        assert running.runtime.host.logs.get("a") is None


@pytest.mark.parametrize(("preset", "name_flag"), [("vllm", "--served-model-name"), ("sglang", "--served-model-name")])
async def test_a_preset_passes_the_repositorys_name_and_revision(tmp_path, preset, name_flag):
    program = tmp_path / "server"
    program.write_text('#!/bin/sh\necho "$@"\n')
    program.chmod(0o755)
    entry = f'[models.a]\npreset = "{preset}"\nsource = "hf:org/repo@v2"\nargs = ["--seed", 1]\noptions.program = "{program}"\n'
    async with worker_with(tmp_path, f"{entry}{OFFLINE}\nlimits.context_tokens = 999") as running:
        with pytest.raises(ModelLoadFailed):
            await complete(running, "a")
        line = running.runtime.host.logs.get("a").since(0)[-1]
    assert all(part in line for part in (" org/repo --revision v2 ", f"{name_flag} a ", " 999 ", " --seed 1"))


@pytest.mark.slow
async def test_no_process_survives_a_killed_worker(tmp_path):
    stopped = tmp_path / "stopped"
    (tmp_path / "models.toml").write_text(stand_in("a", tmp_path, "ignore_term", "daemon", more=f'stop_command = ["touch", "{stopped}"]'))
    program = "from roost.worker import WorkerNode; import sys, time\n"
    program += "WorkerNode('w', coordinator_host='', models=sys.argv[1]).start().load_model('a'); print(flush=True); time.sleep(900)"
    with subprocess.Popen([sys.executable, "-c", program, tmp_path / "models.toml"], stdout=subprocess.PIPE) as worker:  # noqa: ASYNC220
        await asyncio.to_thread(worker.stdout.readline)
        family = [*processes_of(tmp_path), *psutil.Process(worker.pid).children()]
        assert len(family) == 3
        worker.send_signal(signal.SIGKILL)
    await eventually(lambda: not processes_of(tmp_path))
    await eventually(lambda: not any(map(is_alive, family)))
    assert stopped.exists()
