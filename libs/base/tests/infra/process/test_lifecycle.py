"""Each test runs a small program of its own: signals and exit codes belong to whole processes."""

import platform
import resource
import signal
import subprocess
import sys

import pytest
from hang_timeout import HANG_TIMEOUT_S

PROGRAM = """
import asyncio
from roost.infra.telemetry import logs
from roost.infra.process.lifecycle import freeze_after_start, reloading, run
from roost.infra.process.startup import PortTaken

async def broken():
    raise KeyError("why")

async def main(signals):
    stop = signals.stop
    freeze_after_start()
    print("started", flush=True)
    {body}

logs.configure("test", verbose=False, log_format="json", log_file=None)
raise SystemExit(run(main))
"""


def start(body: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", PROGRAM.format(body=body)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, encoding="utf-8"
    )
    assert next_line(process) == "started\n"
    return process


def next_line(process: subprocess.Popen[str]) -> str:
    """Read one line of output without reading ahead, because `communicate` skips whatever `readline` has buffered."""
    return process.stdout.buffer.raw.readline().decode()


def outcome(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    out, err = process.communicate(timeout=HANG_TIMEOUT_S)
    return process.returncode, out, err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_asks_main_to_stop_and_the_exit_code_is_0(number: signal.Signals) -> None:
    process = start("await stop.wait(); print('drained')")
    process.send_signal(number)
    code, out, err = outcome(process)
    assert (code, out) == (0, "drained\n")
    assert number.name in err


def test_a_process_started_with_signals_blocked_still_receives_them() -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        process = start("await stop.wait()")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    process.send_signal(signal.SIGTERM)
    assert outcome(process)[0] == 0


@pytest.mark.parametrize(("number", "expected"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_second_signal_exits_at_once(number: signal.Signals, expected: int) -> None:
    process = start("await stop.wait(); print('draining', flush=True); await asyncio.Event().wait()")
    process.send_signal(number)
    assert next_line(process) == "draining\n"
    process.send_signal(number)
    assert outcome(process)[0] == expected


def test_a_hangup_ends_nothing_and_triggers_a_reload_each_time_as_does_a_due_timer() -> None:
    body = """
    heard = []
    async def reload():
        heard.append(1)
        print("reloaded", flush=True)
    async with reloading(signals.hangup, reload, lambda: asyncio.sleep(0, len(heard) == 2)):  # something else is due then
        await stop.wait()
    print(len(heard))"""
    process = start(body)
    for _ in range(2):
        process.send_signal(signal.SIGHUP)
        assert next_line(process) == "reloaded\n"
    assert next_line(process) == "reloaded\n"
    process.send_signal(signal.SIGTERM)
    assert outcome(process)[:2] == (0, "3\n")


def test_a_hangup_without_a_listener_ends_nothing() -> None:
    process = start("await signals.hangup.wait(); print('alive', flush=True)")
    process.send_signal(signal.SIGHUP)
    assert outcome(process)[:2] == (0, "alive\n")


def test_a_bug_is_logged_with_its_traceback_and_exits_1() -> None:
    code, _, err = outcome(start("raise KeyError('why')"))
    assert code == 1
    assert "process_failed" in err
    assert "KeyError: 'why'" in err


def test_a_bug_in_a_task_ends_the_process() -> None:
    body = "async with asyncio.TaskGroup() as tasks: tasks.create_task(broken()); await stop.wait()"
    code, _, err = outcome(start(body))
    assert code == 1
    assert "KeyError: 'why'" in err


def test_a_startup_error_prints_one_line_and_exits_2() -> None:
    code, _, err = outcome(start("raise ExceptionGroup('tasks', [PortTaken('127.0.0.1:9000', 'another process listens there')])"))
    assert (code, err) == (2, "cannot listen on 127.0.0.1:9000: another process listens there\n")


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps large blocks")
def test_memory_from_large_requests_is_returned_to_the_os() -> None:
    """Small long-lived objects between the large ones would otherwise pin all of that memory."""
    program = """
import re
from pathlib import Path
from roost.infra.process.lifecycle import set_mmap_threshold

def resident_mb():
    return int(re.search(r"VmRSS:\\s+(\\d+)", Path("/proc/self/status").read_text())[1]) / 1000

set_mmap_threshold()
first = bytes(30_000_000)
del first
before, kept, large = resident_mb(), [], []
for _ in range(20):
    large.append(b"x" * 8_000_000)
    kept.append(b"y" * 200_000)
del large
print(resident_mb() - before)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert float(done.stdout) < 40


def test_running_out_of_file_descriptors_is_logged_once_and_connections_are_served_later() -> None:
    body = """
    import resource, socket
    resource.setrlimit(resource.RLIMIT_NOFILE, (60, 60))
    served = asyncio.Event()
    server = await asyncio.start_server(lambda *_: served.set(), "127.0.0.1", 0, backlog=50)
    filling, held = socket.create_connection(server.sockets[0].getsockname()), []
    try:
        while True:
            held.append(socket.socket())
    except OSError:
        pass
    for _ in range(9):
        await asyncio.sleep(0)  # the loop looks at its connections
    print(served.is_set(), flush=True)
    for one in held:
        one.close()
    await served.wait()
    print(served.is_set(), flush=True)"""
    code, out, err = outcome(start(body))
    assert (code, out) == (0, "False\nTrue\n")
    assert err.count("too_many_open_files") == err.count("\n") == 1


def test_the_open_file_limit_is_raised_to_the_hard_limit() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    process = start("import resource; await stop.wait(); print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])")
    process.send_signal(signal.SIGTERM)
    assert outcome(process)[:2] == (0, f"{most}\n")
