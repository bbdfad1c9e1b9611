"""Checkpoint and restore processes through a child process, since a call into the driver may hang or crash."""

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from roost.worker.engines.command.parking import checkpoint_child
from roost.worker.engines.process.sandbox import filter_environment
from roost.worker.timeouts import scaled_timeout

TIMEOUT_S: Final = 60.0  # a sleeper's few GB take about 2 s, but CUDA's start can take 10 s on a machine with 8 GPUs
EXIT_TIMEOUT_S: Final = 1.0
_OUT_OF_MEMORY: Final = 2  # CUDA_ERROR_OUT_OF_MEMORY


class CheckpointFailed(Exception):
    """The driver did not finish a checkpoint or a restore. The processes are in an unknown state."""

    def __init__(self, why: str, code: int = 0) -> None:
        super().__init__(why)
        self.is_out_of_memory = code == _OUT_OF_MEMORY


class _CheckpointChild:
    """One run of checkpoint_child.py. Raises OSError."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        variables = filter_environment(environment) | {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
        variables.pop("CUDA_VISIBLE_DEVICES", None)  # a server's GPU has its number among all of the machine's
        self._link, theirs = socket.socketpair()
        self._link.setblocking(False)
        with theirs:
            command = [sys.executable, "-P", checkpoint_child.__file__]
            self.process = subprocess.Popen(command, env=variables, stdin=theirs.fileno(), stdout=theirs.fileno(), start_new_session=True)

    async def ask(self, request: Mapping[str, object]) -> bytes:
        loop, reply = asyncio.get_running_loop(), b""
        await loop.sock_sendall(self._link, f"{json.dumps(request)}\n".encode())
        while not reply.endswith(b"\n"):
            if not (part := await loop.sock_recv(self._link, 4096)):
                raise ConnectionResetError("it has exited")
            reply += part
        return reply

    async def close(self) -> None:
        self.process.kill()
        self._link.close()
        with suppress(subprocess.TimeoutExpired):  # it is stuck in the driver
            await asyncio.to_thread(self.process.wait, EXIT_TIMEOUT_S)


class CheckpointCalls:
    """The worker's access to the driver's checkpoints. `why_unsupported` is set once the driver has refused them for every process.

    One child is kept between calls, so that a restore does not wait for CUDA's start. A concurrent call gets a child of its own.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.why_unsupported = ""
        self._environment = environment
        self._idle: _CheckpointChild | None = None
        self._is_closed = False

    async def checkpoint(self, candidates: Sequence[int]) -> list[int]:
        """Move to RAM the GPU memory of those of the processes that use CUDA, and return their ids. Raises CheckpointFailed."""
        return await self._call({"call": "checkpoint", "pids": candidates})

    async def restore(self, pids: Sequence[int], old: str, new: str) -> None:
        """Restore processes from the GPU with the id `old` on the GPU `new`. Raises CheckpointFailed."""
        await self._call({"call": "restore", "pids": pids, "old": int(old), "new": int(new)})

    async def _call(self, request: Mapping[str, object]) -> list[int]:
        child, self._idle = self._idle, None
        try:
            if child is not None and child.process.poll() is not None:
                await child.close()
                child = None
            child = child or _CheckpointChild(self._environment)
            async with scaled_timeout(TIMEOUT_S):
                reply = json.loads(await child.ask(request))
            if "error" in reply:
                if reply["is_unsupported"]:
                    self.why_unsupported = reply["error"]
                raise CheckpointFailed(reply["error"], reply["code"])
            if self._idle is None and not self._is_closed:
                self._idle, child = child, None
            return list(reply["pids"])
        except TimeoutError as error:
            raise CheckpointFailed(f"the driver did not respond within {TIMEOUT_S:g} s") from error
        except (OSError, ValueError) as error:
            raise CheckpointFailed(f"the process that calls the driver failed: {error}") from error
        finally:
            if child is not None:
                await child.close()

    async def close(self) -> None:
        self._is_closed = True
        child, self._idle = self._idle, None
        if child is not None:
            await child.close()
