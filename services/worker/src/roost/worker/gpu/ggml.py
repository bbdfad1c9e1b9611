"""Read the GPUs that the built-in llama.cpp sees, for vendors other than NVIDIA. A child process queries them, since drivers can crash."""

import asyncio
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.frames import Message, get_str
from roost.worker.engines.process.sandbox import filter_environment, sandboxed_command
from roost.worker.gpu.devices import CUDA_VARIABLE, VARIABLES, GpuDevice, GpuSample, GpuUnreadable
from roost.worker.timeouts import scaled_timeout

TIMEOUT_S: Final = 60.0  # a driver may take many seconds to initialise several GPUs
CHILD: Final = "roost.worker.engines.llama_server.child"
_LIST: Final[Message] = {"do": "list_gpus"}
# As ggml-cuda.cu (also for ROCm) and ggml-vulkan.cpp word it. llama.cpp then goes on without a GPU.
_DRIVER_ERROR: Final = re.compile(r"failed to initialize (?:CUDA|ROCm|MUSA): [^;]+|ggml_vulkan: No devices found")


class GgmlReader:
    """Reads GPUs through llama.cpp (the `xllamacpp` package). `has_unified_memory` means that all GPUs found share host RAM."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.cards: list[GpuDevice] = []
        self.variable = ""
        self.has_unified_memory = False
        self.unified_devices: list[str] = []  # the product names, if `has_unified_memory`
        self.driver_error = ""  # why a GPU build has found no GPU; known once its process has ended
        self._environment = environment
        self._names: list[str] = []
        self._child: ChildProcess | None = None
        self._replies: asyncio.Queue[Message] = asyncio.Queue()
        self._querying = asyncio.Lock()

    async def find(self) -> None:
        """Ask llama.cpp which GPUs exist, and store them in `cards`. Raises GpuUnreadable."""
        devices = await self._query(_LIST)
        if not devices:
            await self.close()
        own = [device for device in devices if not device["is_unified"]]
        self.has_unified_memory = bool(devices) and not own
        self.unified_devices = [] if own else [device["description"] for device in devices]
        self._names = [device["name"] for device in own]
        self.variable = next((variable for start, variable in VARIABLES.items() if own and own[0]["name"].startswith(start)), "")
        fallback = self._environment.get(CUDA_VARIABLE, "") if self.variable == VARIABLES["ROCm"] else ""  # HIP honours both
        inherited = [entry.strip() for entry in self._environment.get(self.variable, fallback).split(",") if entry.strip()]
        for at, device in enumerate(devices):
            if not device["is_unified"]:
                gpu_id = inherited[at] if at < len(inherited) else str(at)
                self.cards.append(GpuDevice(f"gpu{gpu_id if gpu_id.isdecimal() else at}", gpu_id, device["description"], device["total"]))

    async def read(self) -> Sequence[GpuSample]:
        by_name = {device["name"]: GpuSample(device["total"] - device["free"]) for device in await self._query(_LIST)}
        if missing := set(self._names) - by_name.keys():
            raise GpuUnreadable(f"llama.cpp no longer sees {', '.join(sorted(missing))}")
        return [by_name[name] for name in self._names]

    async def count(self, *, with_unified: bool) -> int:
        """Return how many GPUs llama.cpp has. Unlike `find`, this takes no memory on them. Raises GpuUnreadable."""
        return int(await self._query({"do": "count_gpus", "with_unified": with_unified}))

    async def _query(self, command: Message) -> Any:
        async with self._querying:
            try:
                async with scaled_timeout(TIMEOUT_S):
                    self._child = self._child or await self._start()
                    self._child.send(command)
                    reply = await self._replies.get()
            except (OSError, TimeoutError) as error:
                reply = {"why": str(error) or f"no response within {TIMEOUT_S:g} s"}
            except asyncio.CancelledError:
                await self.close()  # or its reply would be taken for the next one
                raise
            if "gpus" not in reply:
                await self.close()
                raise GpuUnreadable(f"llama.cpp could not list its devices: {reply.get('why')}")
        return json.loads(get_str(reply, "gpus"))

    async def _start(self) -> ChildProcess:
        replies = self._replies = asyncio.Queue()
        environment = filter_environment(self._environment)
        return await ChildProcess.spawn(
            sandboxed_command(CHILD), replies.put_nowait, lambda why: replies.put_nowait({"why": why}), environment=environment
        )

    async def close(self) -> None:
        child, self._child = self._child, None
        if child is not None:
            with suppress(TimeoutError):
                await child.kill()
            if found := _DRIVER_ERROR.search(child.stderr_summary()):
                self.driver_error = found[0]
