"""A sleep back end for vLLM that writes the weights to a file once. A sleep then only unmaps them, and a wake reads them back.

1. Before the first request, it takes the checksums of the `weights` pool.
2. It writes the chunks that still have those checksums to a file without a name. So the file holds nothing that a request has touched.
3. A sleep takes the checksums again, and copies the chunks that have changed, such as an adapter's, to RAM.
4. A wake reads all chunks with many threads while it maps them, and compares the checksums with those of the sleep.

vLLM keeps its other pools in RAM, as it does the weights until the worker asks for the file.
This runs in each GPU's process, in vLLM's own Python, which may be older and lacks Roost.
"""

from __future__ import annotations

import itertools
import os
import queue
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import IO, TYPE_CHECKING, Any

import torch
from vllm.device_allocator.sleep_mode_backend import CuMemBackend, SleepModeBackendFactory
from vllm.logger import init_logger

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

THREADS = 12  # that read for each GPU, if it has as many cores to itself. Each pins 2 chunks of RAM
MIN_THREADS = 2
BLOCK_BYTES = 2 * 2**20  # has one checksum. PyTorch allocates multiples of it
# A chunk is read and copied at once. A small one stays in the CPU's cache, but each costs time under the GIL, which all threads share.
THREADS_PER_CHUNK_BLOCK = 3
RUN_BYTES = 64 * 2**20  # one thread reads that many in a row, so that the kernel reads ahead
BATCH_BLOCKS = 256  # whose checksums are computed together, in about 16 MB of GPU memory
FREE_DISK_BYTES = 2**30  # that the file must leave

_WEIGHTS = "weights"
_KV_CACHE = "kv_cache"
_SCRATCH = "workspace"
_ROW_WORDS = 512
_COLUMN_WORDS = 509  # a prime, so that the columns match no tensor's

log = init_logger("vllm.roost_sleep")


@dataclass
class Chunk:
    """A part of one allocation. `first_sums` are its checksums before any request, and empty if it was allocated later."""

    view: torch.Tensor
    size_bytes: int
    first_sums: Sequence[int] = ()
    offset: int = 0
    is_written: bool = False
    sums: Sequence[int] = ()  # at the last sleep
    in_ram: torch.Tensor | None = None  # its bytes, if they are not the first ones


class Checksums:
    """Computes a 64-bit checksum of each block on the GPU.

    Summing a block's rows and columns reads it twice, and needs no copy of it. Those sums are then hashed with their positions.
    """

    def __init__(self, device: torch.device) -> None:
        count = BLOCK_BYTES // 8 // _ROW_WORDS + _COLUMN_WORDS + BLOCK_BYTES // 8 % _COLUMN_WORDS
        generator = torch.Generator("cpu").manual_seed(0)
        self._factors = (2 * torch.randint(2**62, (count,), generator=generator, device="cpu") + 1).to(device)

    def of(self, views: Sequence[torch.Tensor]) -> list[int]:
        """Return the checksums of all blocks of these byte tensors, in order."""
        results, batch, count = [], [], 0
        for view in views:
            for blocks in view.view(torch.int64).view(-1, BLOCK_BYTES // 8).split(BATCH_BLOCKS):
                batch.append(blocks)
                count += len(blocks)
                if count >= BATCH_BLOCKS:
                    results.append(self._of_batch(batch))
                    batch, count = [], 0
        if batch:
            results.append(self._of_batch(batch))
        return list(torch.cat(results).tolist()) if results else []

    def _of_batch(self, batch: list[torch.Tensor]) -> torch.Tensor:
        covered = BLOCK_BYTES // 8 // _COLUMN_WORDS * _COLUMN_WORDS
        rows = torch.cat([blocks.unflatten(1, (-1, _ROW_WORDS)).sum(2) for blocks in batch])
        columns = torch.cat([blocks[:, :covered].unflatten(1, (-1, _COLUMN_WORDS)).sum(1) for blocks in batch])
        rest = torch.cat([blocks[:, covered:] for blocks in batch])
        sums = torch.cat((rows, columns, rest), 1)
        sums *= self._factors
        sums ^= (sums >> 32) & 0xFFFFFFFF
        sums *= self._factors
        return sums.sum(1)


class Lane:
    """One thread's CUDA stream and its 2 pinned buffers. It reads into one while the GPU copies from the other."""

    def __init__(self, device: torch.device, chunk_bytes: int) -> None:
        self.stream = torch.cuda.Stream(device)
        self.buffers = [_pinned(chunk_bytes) for _ in range(2)]
        self.memories = [memoryview(buffer.numpy()) for buffer in self.buffers]


class SavedWeights:
    """Saves and restores the `weights` pool of one GPU. Create it before the server's first request."""

    def __init__(self, allocator: Any, folder: str) -> None:
        self.error = ""  # why the file cannot be written
        self._allocator = allocator
        self._folder = folder
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._checksums = Checksums(self._device)
        self._threads = min(THREADS, max(MIN_THREADS, len(os.sched_getaffinity(0)) // torch.cuda.device_count()))
        self._chunk_bytes = max(1, self._threads // THREADS_PER_CHUNK_BLOCK) * BLOCK_BYTES
        self._allocations: dict[tuple[int, int], tuple[torch.Tensor, list[Chunk]]] = {}  # by address and size
        self._file: IO[bytes] | None = None
        self._lanes: list[Lane] = []
        self._writer: threading.Thread | None = None
        self._must_stop = threading.Event()
        self._size_bytes = 0
        torch.cuda.synchronize()
        self._find_allocations()
        for chunk, sums in self._measure():
            chunk.first_sums, chunk.offset = sums, self._size_bytes
            self._size_bytes += chunk.size_bytes

    @property
    def is_writing(self) -> bool:
        return self._writer is not None and self._writer.is_alive()

    def _chunks(self) -> list[Chunk]:
        return [chunk for _, chunks in self._allocations.values() for chunk in chunks]

    def _find_allocations(self) -> None:
        known, self._allocations = self._allocations, {}
        for address, data in self._allocator.pointer_to_data.items():
            if data.tag == _WEIGHTS:
                key = (address, data.handle[1])
                self._allocations[key] = known.get(key) or self._split(*key)

    def _split(self, address: int, size_bytes: int) -> tuple[torch.Tensor, list[Chunk]]:
        interface = {"shape": (size_bytes,), "typestr": "|u1", "data": (address, False), "version": 3}
        view = torch.as_tensor(SimpleNamespace(__cuda_array_interface__=interface), device=self._device)
        if view.data_ptr() != address or size_bytes % BLOCK_BYTES:
            raise RuntimeError(f"an allocation of {size_bytes} bytes cannot be viewed as blocks")
        return view, [Chunk(part, len(part)) for part in view.split(self._chunk_bytes)]

    def _measure(self) -> list[tuple[Chunk, list[int]]]:
        """Return each chunk with its present checksums."""
        sums = iter(self._checksums.of([view for view, _ in self._allocations.values()]))
        return [(chunk, list(itertools.islice(sums, chunk.size_bytes // BLOCK_BYTES))) for chunk in self._chunks()]

    @contextmanager
    def _on(self, lane: Lane) -> Iterator[None]:
        """Run this thread's GPU work beside the model's, and wait for it at the end."""
        torch.cuda.set_device(self._device)
        with torch.inference_mode(), torch.cuda.stream(lane.stream):
            try:
                yield
            finally:
                lane.stream.synchronize()

    def _add_lanes(self) -> None:
        while len(self._lanes) < max(1, min(self._threads, len(self._chunks()))):
            self._lanes.append(Lane(self._device, self._chunk_bytes))

    def begin_writing(self) -> None:
        """Write the file in the background."""
        if not (self.is_writing or self.error):
            self._writer = threading.Thread(target=self._write_in_background, name="roost-sleep", daemon=True)
            self._writer.start()

    def _write_in_background(self) -> None:
        try:
            torch.cuda.set_device(self._device)
            self._write(self._chunks())
        except OSError as error:
            self.error = str(error)
            self._close_file()
        except RuntimeError as error:  # such as a full GPU, which a sleep no longer has
            log.info("The next sleep will write the rest of the weights: %s", error)

    def _stop_writing(self) -> None:
        if self._writer is not None:
            self._must_stop.set()
            self._writer.join()
            self._must_stop.clear()

    def _write(self, chunks: Sequence[Chunk]) -> None:
        """Write those of the chunks that the file lacks, and that still have their first bytes. Raises OSError."""
        began_at, written_bytes = time.perf_counter(), 0
        descriptor = self._open_file()
        self._add_lanes()
        missing = [chunk for chunk in chunks if chunk.first_sums and not chunk.is_written]
        if not missing:
            return
        lane = self._lanes[0]
        with self._on(lane):
            # The model may change a chunk at any moment. So it is a copy that is checked, and then written.
            staging = torch.empty(self._chunk_bytes, dtype=torch.uint8, device=self._device)
            for chunk in missing:
                if self._must_stop.is_set():
                    break
                copy = staging[: chunk.size_bytes].copy_(chunk.view)
                if self._checksums.of([copy]) == chunk.first_sums:
                    lane.buffers[0][: chunk.size_bytes].copy_(copy)
                    _write_all(descriptor, lane.memories[0][: chunk.size_bytes], chunk.offset)
                    chunk.is_written = True
                    written_bytes += chunk.size_bytes
        log.info("Wrote %.2f GB of weights in %.3f s.", written_bytes / 1e9, time.perf_counter() - began_at)

    def _open_file(self) -> int:
        if self._file is None:
            free_bytes = shutil.disk_usage(self._folder).free
            if free_bytes < self._size_bytes + FREE_DISK_BYTES:
                raise OSError(f"{self._folder} has {free_bytes / 1e9:.1f} GB free, and the weights take {self._size_bytes / 1e9:.1f} GB")
            self._file = tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115
            self._file.truncate(self._size_bytes)
        return self._file.fileno()

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
        for chunk in self._chunks():
            chunk.is_written, chunk.in_ram = False, None

    def remove(self) -> None:
        """Give the file's space back. The weights must be on the GPU."""
        self._stop_writing()
        self._close_file()

    def save(self) -> None:
        """Make sure that the file or RAM has every chunk as it is now. The GPU must be idle. Raises OSError."""
        self._stop_writing()
        began_at = time.perf_counter()
        self._find_allocations()
        measured = self._measure()
        measured_at = time.perf_counter()
        self._write([chunk for chunk, sums in measured if sums == chunk.first_sums])
        ram_bytes = 0
        for chunk, sums in measured:
            if chunk.is_written and sums == chunk.first_sums:
                chunk.in_ram = None
            else:
                ram_bytes += chunk.size_bytes
                if chunk.in_ram is None:
                    chunk.in_ram = _pinned(chunk.size_bytes).copy_(chunk.view)
                elif sums != chunk.sums:
                    chunk.in_ram.copy_(chunk.view)
            chunk.sums = sums
        times = (measured_at - began_at, time.perf_counter() - measured_at)
        log.info("Saved the weights: checksum %.3f s, copy %.3f s. %.0f MB have changed, and are in RAM.", *times, ram_bytes / 1e6)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Map the weights, and read them while the caller wakes the other pools. Raises RuntimeError if they are not as they were."""
        began_at = time.perf_counter()
        mapped: queue.SimpleQueue[list[Chunk] | None] = queue.SimpleQueue()
        run_chunks = RUN_BYTES // self._chunk_bytes
        with ThreadPoolExecutor(len(self._lanes)) as threads:
            readers = [threads.submit(self._read, lane, mapped) for lane in self._lanes]
            try:
                for (address, _), (_, chunks) in self._allocations.items():
                    self._map(self._allocator.pointer_to_data[address])
                    for first in range(0, len(chunks), run_chunks):
                        mapped.put(chunks[first : first + run_chunks])
                    time.sleep(0)  # mapping holds the GIL, which the readers need
            finally:
                for _ in readers:
                    mapped.put(None)
            mapped_at = time.perf_counter()
            yield
            woken_at = time.perf_counter()
            for reader in readers:
                reader.result()
        read_at = time.perf_counter()
        wrong = [chunk for chunk, sums in self._measure() if sums != chunk.sums]
        if wrong:
            raise RuntimeError(f"{len(wrong)} chunks of the weights have another checksum than before the sleep")
        log.info(
            "Restored %.2f GB of weights: read %.3f s (meanwhile: map %.3f s, other pools %.3f s), checksum %.3f s.",
            self._size_bytes / 1e9,
            read_at - began_at,
            mapped_at - began_at,
            woken_at - mapped_at,
            time.perf_counter() - read_at,
        )

    def _map(self, data: Any) -> None:
        _mapper_of(self._allocator)(data.handle)
        data.is_asleep = False

    def _read(self, lane: Lane, mapped: queue.SimpleQueue[list[Chunk] | None]) -> None:
        turn = 0
        # The kernel tracks its read-ahead for each open file, so the threads must not share one.
        with self._on(lane), open(f"/proc/self/fd/{self._open_file()}", "rb", buffering=0) as file:  # noqa: PTH123
            for chunk in itertools.chain.from_iterable(iter(mapped.get, None)):
                source = chunk.in_ram
                if source is None:
                    source, memory = lane.buffers[turn], lane.memories[turn]
                    if chunk.size_bytes < self._chunk_bytes:
                        source, memory = source[: chunk.size_bytes], memory[: chunk.size_bytes]
                    _read_all(file.fileno(), memory, chunk.offset)
                    lane.stream.synchronize()  # the other buffer's copy ran during this read, and that buffer is next
                    turn = 1 - turn
                chunk.view.copy_(source, non_blocking=True)


def _pinned(size_bytes: int) -> torch.Tensor:
    return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)


def _write_all(descriptor: int, memory: memoryview, offset: int) -> None:
    while memory:
        count = os.pwrite(descriptor, memory, offset)
        memory, offset = memory[count:], offset + count


def _read_all(descriptor: int, memory: memoryview, offset: int) -> None:
    while memory:
        count = os.preadv(descriptor, [memory], offset)
        if not count:
            raise OSError("the weights' file has become shorter")
        memory, offset = memory[count:], offset + count


def _mapper_of(allocator: Any) -> Any:
    """Return the function that backs an allocation with memory again. It is a hook for subclasses, and was the module's before that."""
    from vllm.device_allocator import cumem  # noqa: PLC0415 - it loads CUDA's library, which the front end must not

    return getattr(allocator, "_create_and_map", None) or cumem.create_and_map


class FileBackend(CuMemBackend):  # type: ignore[misc]
    """vLLM's own back end, unless `uses_file` is set."""

    weights: SavedWeights | None = None
    uses_file = False
    is_in_file = False  # from a sleep until the weights are restored

    @property
    def allocator(self) -> Any:
        from vllm.device_allocator.cumem import CuMemAllocator  # noqa: PLC0415 - as above

        return CuMemAllocator.get_instance()

    def suspend(self, *arguments: Any, **options: Any) -> None:
        """Free the GPU memory. Raises OSError if the disk is full."""
        if self.weights is None or not self.uses_file:
            super().suspend(*arguments, **options)
            return
        began_at = time.perf_counter()
        self.allocator.discard((_KV_CACHE,))  # first, since the checksums need a little memory
        self.weights.save()
        tags = {data.tag for data in self.allocator.pointer_to_data.values()}
        self.allocator.sleep(tuple(tags - {_WEIGHTS, _KV_CACHE, _SCRATCH}))
        self.is_in_file = True
        log.info("Slept in %.3f s.", time.perf_counter() - began_at)

    def resume(self, tags: list[str] | None = None) -> None:
        """Restore the GPU memory at the same addresses."""
        if self.weights is None or not self.is_in_file or (tags is not None and _WEIGHTS not in tags):
            super().resume(tags)
            return
        with self.weights.restoring():
            super().resume(tags)
        self.is_in_file = False

    def obey(self, command: str, folder: str) -> dict[str, object]:
        """Run one of the commands of `WorkerExtension.roost_sleep`, and return the state."""
        if command == "open" and self.weights is None:
            _mapper_of(self.allocator)
            self.weights = SavedWeights(self.allocator, folder)
        if self.weights is None:
            raise RuntimeError("the weights' file is not open")
        if command != "status" and self.is_in_file:
            raise RuntimeError("the server is asleep")
        if command in ("file", "write", "ram"):
            self.uses_file = command != "ram"
        if command == "write":
            self.weights.begin_writing()
        if command == "ram":
            self.weights.remove()
        return {"error": self.weights.error, "is_writing": self.weights.is_writing}


class WorkerExtension:
    """Adds Roost's commands to vLLM's /collective_rpc, through --worker-extension-cls."""

    def roost_sleep(self: Any, command: str, folder: str = "") -> dict[str, object]:
        """Run a command while the server is awake. An error is returned, since a raised one would leave other ranks' replies unread.

        - "open": take the first checksums. The file will be in `folder`.
        - "file", "ram": choose where the next sleeps keep the weights. "write" is "file", and also begins to write them.
        - "status": do nothing.
        """
        try:
            register()  # VLLM_PLUGINS may have left out the entry point
            return dict(self.sleep_mode_backend.obey(command, folder))
        except Exception as error:
            log.exception("Roost's command %s has failed.", command)
            return {"error": f"{type(error).__name__}: {error}", "is_writing": False}


def register() -> None:
    """Make the back end available as `--sleep-mode-backend roost`. vLLM calls this entry point in each of its processes."""
    with suppress(ValueError):  # it is registered already
        SleepModeBackendFactory.register_backend("roost", __name__, FileBackend.__name__)
