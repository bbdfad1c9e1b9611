"""A complete worker in the test's process, with the real engines and a catalogue from text."""

import asyncio
import contextlib
import json
import sys
from pathlib import Path

import psutil
from hang_timeout import HANG_TIMEOUT_S
from one_call import Token, run_on, text_request

from roost.worker.app import worker
from roost.worker.settings import WorkerSettings

STAND_IN = str(Path(__file__).with_name("stand_in_server.py"))
OFFLINE = 'options.env.HF_HUB_OFFLINE = "1"'  # for an entry whose hub repository does not exist


def stand_in(name, folder, *faults, size="30MB", more=""):
    """Return a `command` entry for the stand-in server. Its processes carry `folder` in their environment; see `processes_of`."""
    command = json.dumps([sys.executable, "-I", "-S", STAND_IN, "{port}", *faults])
    sized = f'size = "{size}"' if size else ""
    return f'[models.{name}]\ncommand = {command}\n{sized}\noptions.env.STAND_IN = "{folder}"\n{more}\n'


def processes_of(folder):
    """Return the living processes that were started for the entries of `stand_in(..., folder)`."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.status() != psutil.STATUS_ZOMBIE and process.environ().get("STAND_IN") == str(folder):
                found.append(process)
    return found


def worker_with(folder, catalogue, **settings):
    """Return the context manager of a worker without a scheduler. `catalogue` None leaves out --models."""
    file = folder / "models.toml"
    if catalogue is not None:
        file.write_text(catalogue)
        settings["models"] = file
    fixed = {"node_id": "w1", "host": "127.0.0.1", "port": 0, "metrics_port": 0, "coordinator_host": "", "memory": "100MB"}
    return worker(WorkerSettings(**{**fixed, "roost_models_dir": folder / "files", **settings}))


async def complete(running, model, prompt="hello"):
    events = run_on(running.runtime, text_request(model=model, prompt=prompt))
    return "".join([event.text async for event in events if isinstance(event, Token)])


def ready(running):
    return set(running.reporter.state().ready_models)


async def eventually(holds):
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
