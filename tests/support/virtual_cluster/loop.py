"""An event loop that skips all waiting, and whose callbacks belong to processes that can be frozen or killed.

async-solipsism and looptime have the clock, but no delays, datagrams or processes.
"""

import asyncio
import contextvars
import fcntl
import os
from contextlib import suppress
from types import SimpleNamespace

STEP_S = 1e-6  # for each pass, or code that sleeps until a deadline would never get past a rounding error
BUGS = (AssertionError, AttributeError, LookupError, NameError, TypeError)
clock = SimpleNamespace(now=1000.0)
current = contextvars.ContextVar("process", default=None)


class Process:
    """Everything that one run of a service has started. Its callbacks and tasks inherit it through their context."""

    def __init__(self, name, host):
        self.name = name
        self.host = host
        self.is_dead = False
        self.frozen_until = 0.0
        self.resources = {}  # open sockets and connections
        self.locks = []  # each a descriptor and its file's inode
        self.held = []  # callbacks that did not run; after a kill, they keep its `finally` blocks from running too
        self.context = contextvars.Context()
        self.context.run(current.set, self)

    def start(self, work):
        return asyncio.get_running_loop().create_task(work, name=self.name, context=self.context.copy())

    def freeze(self, seconds):
        self.frozen_until = max(self.frozen_until, clock.now + seconds)
        asyncio.get_running_loop().call_at(self.frozen_until + STEP_S, self._thaw)

    def _thaw(self):
        if clock.now >= self.frozen_until and not self.is_dead:
            held, self.held = self.held, []
            asyncio.get_running_loop()._ready.extend(held)

    def kill(self):
        """End it as SIGKILL does. The kernel resets its connections and frees its locks."""
        self.is_dead = True
        for resource in list(self.resources):
            resource.abort()
        for descriptor, inode in self.locks:
            with suppress(OSError):
                if os.fstat(descriptor).st_ino == inode:
                    fcntl.flock(descriptor, fcntl.LOCK_UN)


def run_unless_stopped(handle, run=asyncio.Handle._run):
    process = handle._context.get(current)
    if process is not None and (process.is_dead or process.held or clock.now < process.frozen_until):
        process.held.append(handle)
    else:
        run(handle)


class Task(asyncio.Task):
    """A class of its own, so that `machine` can give it a hash that does not depend on its address."""


class VirtualLoop(asyncio.BaseEventLoop):
    """Work for a thread runs on the loop, in one piece, between two seeded delays."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng
        self.tasks = {}  # that have not ended, with their processes
        self._selector = SimpleNamespace(select=self._wait)

    def time(self):
        return clock.now

    def _wait(self, seconds):
        if seconds is None:
            raise RuntimeError("every task waits, and no timer is set")
        clock.now += seconds + STEP_S

    def _process_events(self, _):
        pass

    def _write_to_self(self):
        pass

    def create_task(self, coro, *, name=None, context=None, eager_start=False):
        task = Task(coro, loop=self, name=name, context=context, eager_start=eager_start)
        self.tasks[task] = current.get() if context is None else context.get(current)
        task.add_done_callback(self._end_task, context=contextvars.Context())
        return task

    def _end_task(self, task):
        if not task.cancelled() and isinstance(error := task.exception(), BUGS):  # nobody may ever look at its result
            self.call_exception_handler({"message": f"a task of {self.tasks[task].name} has failed", "exception": error})
        del self.tasks[task]

    def run_in_executor(self, _, function, *arguments):
        future = self.create_future()

        def deliver(setter, value):
            if not future.done():
                setter(value)

        def work():
            try:
                outcome = future.set_result, function(*arguments)
            except Exception as error:
                outcome = future.set_exception, error
            self.call_later(self._thread_delay_s(), deliver, *outcome)

        self.call_later(self._thread_delay_s(), work)
        return future

    def _thread_delay_s(self):
        return self.rng.random() * (0.05 if self.rng.random() < 0.02 else 0.001)
