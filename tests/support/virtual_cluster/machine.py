"""Replace everything that would make two runs differ. Call `install` before Roost is imported, which binds clocks as default arguments."""

import asyncio
import enum
import fcntl
import importlib
import logging
import os
import random
import shutil
import socket
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import grpc
import psutil
import structlog

from virtual_cluster import network
from virtual_cluster.loop import Task, clock, current, run_unless_stopped

WALL_OFFSET_S = 1_900_000_000.0  # in 2030, so that every file's real date is long past
SERVICES = ("coordinator", "gateway", "gossip", "worker")
entropy = random.Random(0)
log_lines = []  # each a time, a process, a level and the fields


def install():
    _replace_clocks()
    _replace_randomness()
    apps = [importlib.import_module(f"roost.{service}.app") for service in SERVICES]
    for module in ("roost.coordinator.database.connection", "roost.worker.engines.llama_server.engine", "roost.client.api"):
        importlib.import_module(module)
    _replace_io(apps)
    _replace_readings()
    _replace_hashes()
    structlog.configure(processors=[_keep_line], cache_logger_on_first_use=False)
    logging.getLogger().addHandler(_KeepRecords(logging.WARNING))


def _replace_clocks():
    time.monotonic = time.perf_counter = lambda: clock.now
    time.time = lambda: WALL_OFFSET_S + clock.now
    time.time_ns = lambda: int(1e9 * WALL_OFFSET_S) + int(1e9 * clock.now)
    asyncio.Handle._run = run_unless_stopped


def _replace_randomness():
    seed = random.Random.seed
    random.Random.seed = lambda rng, value=None, version=2: seed(rng, entropy.getrandbits(64) if value is None else value, version)
    os.urandom = random._urandom = entropy.randbytes


def _replace_io(apps):
    from roost.infra.rpc.first_bytes import ConnectionSorter
    from roost.worker.engines.process.child_process import ChildProcess
    from virtual_cluster.channels import Channel
    from virtual_cluster.llama import LlamaProcess

    @contextmanager
    def serve_no_metrics(*_, **__):
        yield SimpleNamespace(port=0)

    def flock(file, operation, lock=fcntl.flock):
        lock(file, operation)
        descriptor = file if isinstance(file, int) else file.fileno()
        if operation != fcntl.LOCK_UN:
            current.get().locks.append((descriptor, os.fstat(descriptor).st_ino))

    def submit(_, function, *arguments):
        future = Future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    ThreadPoolExecutor.submit = submit
    for app in apps:
        app.serve_metrics = serve_no_metrics
    socket.socket = network.Socket
    fcntl.flock = flock
    grpc.aio.insecure_channel = Channel
    ChildProcess.spawn = LlamaProcess.spawn
    ConnectionSorter.protocol = lambda sorter: sorter._create_protocol()  # it would look at a real socket's first byte


def _replace_readings():
    """Hide what else runs on the real machine."""
    from roost.worker.timeouts import cpu_slowdown

    cpu_slowdown.__defaults__ = (Path(os.devnull),)
    memory = psutil.virtual_memory()
    psutil.virtual_memory = lambda: memory._replace(available=memory.total)
    shutil.disk_usage = lambda _: SimpleNamespace(total=1 << 40, used=0, free=1 << 40)


def _replace_hashes():
    """Number the objects that would be hashed by their addresses, which decide the order in a set."""
    numbers = {}

    def number_of(thing):
        if (known := numbers.get(id(thing))) is None:
            known = numbers[id(thing)] = len(numbers), thing  # it is kept, so that its address is not used again
        return known[0]

    modules = [module for name, module in sys.modules.items() if name.startswith(("roost.", "uvicorn.", "aiohttp.client_proto"))]
    classes = [
        each for module in modules for each in vars(module).values() if isinstance(each, type) and each.__module__ == module.__name__
    ]
    for each in (Task, *classes):
        if each.__hash__ is object.__hash__ and not issubclass(each, enum.Enum | type):
            each.__hash__ = number_of


def _keep_line(_, level, fields):
    if fields.get("exc_info") is True:
        fields["exc_info"] = sys.exception()
    if level != "debug":
        log_lines.append((clock.now, current.get(), level, fields))
    raise structlog.DropEvent


class _KeepRecords(logging.Handler):
    def emit(self, record):
        log_lines.append((clock.now, current.get(), record.levelname.lower(), {"event": record.getMessage(), "exc_info": record.exc_info}))
