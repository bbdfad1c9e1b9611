"""The supervisor of `roost init` and `roost join`, with stand-in services. test_certificate_renewal.py restarts real ones."""

import asyncio
import os
import signal
from dataclasses import replace

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cli.exits import ExitCode
from roost.cli.local import supervisor
from roost.cli.local.cluster import StartFailed
from roost.cli.local.lifecycle import StopSignalHandler
from roost.cli.local.process_specs import ProcessSpec
from roost.cli.local.processes import local_processes


class Finished(Exception):
    pass


def stand_in(folder, source):
    (folder / "stand_in_service.py").write_text(source)
    return [ProcessSpec("service", "stand_in_service", (), (), (("PYTHONPATH", str(folder)),))]


def until(condition, error=Finished):
    async def job():
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not condition():  # noqa: ASYNC110 - another process changes the files
                await asyncio.sleep(0.02)
        raise error

    return job


async def test_a_service_that_rejects_its_settings_is_not_restarted(tmp_path):
    with pytest.raises(StartFailed):
        await supervisor.supervise(stand_in(tmp_path, "print('bad'); raise SystemExit(2)"), tmp_path)
    assert (tmp_path / "service.log").read_text() == "bad\n"


async def test_a_crashed_service_is_restarted(tmp_path):
    log = tmp_path / "service.log"
    with pytest.raises(Finished):
        await supervisor.supervise(
            stand_in(tmp_path, "print('run'); raise SystemExit(1)"),
            tmp_path,
            until(lambda: log.exists() and log.read_text().count("run") > 1),
        )


async def test_the_first_stop_signal_ends_supervision_and_the_second_kills_the_services(tmp_path):
    async with local_processes(tmp_path) as processes:
        child = await processes.start(*stand_in(tmp_path, "import signal; signal.pause()"))
        supervising = asyncio.create_task(asyncio.Event().wait())
        on_signal = StopSignalHandler(supervising, processes)
        on_signal()
        await asyncio.wait({supervising})
        assert child.is_running
        on_signal()
        await asyncio.wait_for(child.wait(), HANG_TIMEOUT_S)
        assert child.exit_status == -signal.SIGKILL


async def test_a_service_drains_while_the_later_ones_still_run_and_is_killed_after_its_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "EXIT_S", 0.1)
    source = """
import signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
def note(event):
    with open(sys.argv[1], "a") as events:
        events.write(f"{sys.argv[2]} {event}\\n")
note("started")
signal.sigwait([signal.SIGTERM])
note("draining")
time.sleep(float(sys.argv[3]))
note("drained")
"""
    [spec], events = stand_in(tmp_path, source), tmp_path / "events"
    specs = [
        replace(spec, name=name, arguments=(str(events), name, takes_s), drain_s=drain_s)
        for name, takes_s, drain_s in (("gateway", "0.5", HANG_TIMEOUT_S), ("worker", "0", HANG_TIMEOUT_S), ("stuck", "3600", 0))
    ]
    with pytest.raises(Finished):
        await supervisor.supervise(specs, tmp_path, until(lambda: events.exists() and events.read_text().count("started") == 3))
    assert events.read_text().splitlines()[3:7] == ["gateway draining", "gateway drained", "worker draining", "worker drained"]


async def test_a_stop_signal_during_a_drain_overrides_a_restart_but_not_an_error(tmp_path):
    source = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("started", flush=True)
signal.sigwait([signal.SIGTERM])
os.kill(PARENT, signal.SIGTERM)
"""
    [spec], log = stand_in(tmp_path, source.replace("PARENT", str(os.getpid()))), tmp_path / "service.log"
    specs = [replace(spec, drain_s=HANG_TIMEOUT_S)]
    assert (
        await supervisor.supervise(specs, tmp_path, until(lambda: log.exists() and log.read_text(), supervisor.RestartWanted))
        is ExitCode.OK
    )
    log.unlink()
    with pytest.raises(Finished):
        await supervisor.supervise(specs, tmp_path, until(lambda: log.exists() and log.read_text()))


async def test_a_large_log_is_rotated_and_a_failed_background_job_stops_the_services(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "MAX_LOG_BYTES", 100)
    specs = stand_in(tmp_path, "import os, signal; os.write(1, str(os.getpid()).ljust(200).encode()); signal.pause()")
    log, older = tmp_path / "service.log", tmp_path / "service.log.1"
    with pytest.raises(Finished):
        await supervisor.supervise(specs, tmp_path, until(lambda: older.exists() and not log.stat().st_size))
    with pytest.raises(ProcessLookupError):
        os.kill(int(older.read_text()), 0)
