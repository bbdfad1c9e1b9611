"""A stand-in for CUDA that keeps real bytes, below vLLM's own allocator, sleep back end and plug-in loader. It runs in vLLM's Python.

GPU memory is anonymous memory at fixed addresses. As on a GPU, it cannot be touched while it is unmapped, mapping it again gives garbage,
and an asynchronous copy reads its source only later: here, when its stream is synchronised. PyTorch computes on the CPU.
The rest of vLLM is not imported. The few names that those three modules take from it are stand-ins too.
"""

import contextlib
import ctypes
import gc
import logging
import mmap
import os
import sys
import threading
import types

import torch

GARBAGE = 0xA5
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_current = threading.local()


class Stream:
    def __init__(self, _device=None):
        self.pending = []

    def synchronize(self):
        while self.pending:
            self.pending.pop(0)()


@contextlib.contextmanager
def _on_stream(stream):
    _current.stream = stream
    try:
        yield
    finally:
        _current.stream = None


def _protect(address, size_bytes, protection):
    if _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), protection):
        raise OSError(ctypes.get_errno(), "mprotect")


def memory_at(address, size_bytes):
    return memoryview((ctypes.c_ubyte * size_bytes).from_address(address)).cast("B")


def _module(name, **contents):
    sys.modules[name] = types.ModuleType(name)
    vars(sys.modules[name]).update(contents)


class StandInCuda:
    """Installs itself under the vLLM in `site`. With `is_hollow`, asynchronous copies and mapping do nothing, and so take no CPU time."""

    def __init__(self, site, *, is_hollow=False):
        self.is_hollow = is_hollow
        self.on_change = lambda _size_bytes: None  # of the mapped memory
        self._patch_torch()
        self._patch_vllm(site)
        gc.freeze()  # as vLLM's worker does after its start, since each sleep and wake collects garbage

    def allocate(self, tag, size_bytes):
        """Allocate in one of vLLM's pools, as its C extension does for PyTorch, and return the memory."""
        from vllm.device_allocator.cumem import CuMemAllocator  # noqa: PLC0415

        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        address = _libc.mmap(None, ctypes.c_size_t(size_bytes), mmap.PROT_READ, flags, -1, ctypes.c_long(0))
        handle, allocator = (0, size_bytes, address, 0), CuMemAllocator.get_instance()
        self._map(*handle)
        allocator.current_tag = tag
        allocator.python_malloc_callback(handle)
        return memory_at(address, size_bytes)

    def _map(self, _device, size_bytes, address, _handle):
        self.on_change(size_bytes)
        if not self.is_hollow:
            _protect(address, size_bytes, mmap.PROT_READ | mmap.PROT_WRITE)
            ctypes.memset(address, GARBAGE, size_bytes)

    def _unmap(self, _device, size_bytes, address, _handle):
        self.on_change(-size_bytes)
        if not self.is_hollow:
            _protect(address, size_bytes, 0)

    def _patch_torch(self):
        empty, to, copy = torch.empty, torch.Tensor.to, torch.Tensor.copy_

        def view(holder, device):
            interface = holder.__cuda_array_interface__
            assert (device, interface["typestr"]) == (torch.device("cuda", 0), "|u1")
            return torch.frombuffer(memory_at(interface["data"][0], *interface["shape"]), dtype=torch.uint8)

        def copy_later(target, source, *, non_blocking=False):
            if not non_blocking:
                return copy(target, source)
            if not self.is_hollow:
                _current.stream.pending.append(lambda: copy(target, source))
            return target

        torch.set_num_threads(1)
        torch.empty = lambda *size, device=None, pin_memory=False, **options: empty(*size, **options)  # noqa: PLW0108
        torch.as_tensor = view
        torch.Tensor.to = lambda tensor, target: tensor if isinstance(target, torch.device) else to(tensor, target)
        torch.Tensor.copy_ = copy_later
        for module in (torch.cuda, torch.accelerator):
            module.synchronize = module.empty_cache = lambda *_: None
        torch.cuda.current_device, torch.cuda.device_count, torch.cuda.set_device = lambda: 0, lambda: 1, lambda _: None
        torch.cuda.Stream, torch.cuda.stream = Stream, _on_stream

    def _patch_vllm(self, site):
        logging.basicConfig(level=os.environ.get("VLLM_LOGGING_LEVEL", "WARNING"), format="%(levelname)s 01-01 %(message)s")
        plugins = os.environ.get("VLLM_PLUGINS", "roost_sleep")  # vLLM's own ones need the rest of it
        platform = types.SimpleNamespace(is_cuda_alike=lambda: True, is_rocm=lambda: False)
        runtime = types.SimpleNamespace(cudaMemcpy=ctypes.memmove)
        _module("vllm", __path__=[f"{site}/vllm"])
        _module("vllm.envs", VLLM_PLUGINS=plugins.split(","))
        _module("vllm.logger", init_logger=logging.getLogger)
        _module("vllm.platforms", current_platform=platform)
        _module("vllm.utils.system_utils", find_loaded_library=str)
        _module("vllm.utils.torch_utils", PIN_MEMORY=False)
        _module("vllm.cumem_allocator", init_module=None, python_create_and_map=self._map, python_unmap_and_release=self._unmap)
        _module("vllm.distributed.device_communicators.cuda_wrapper", CudaRTLibrary=lambda: runtime)


def new_worker(backend="cumem", extension=""):
    """Return what vLLM's GPU worker has for sleep: the named back end, and the methods of the extension class."""
    from vllm.device_allocator.sleep_mode_backend import SleepModeBackendFactory  # noqa: PLC0415
    from vllm.plugins import load_general_plugins  # noqa: PLC0415

    load_general_plugins()
    module, _, name = extension.rpartition(".")

    class Worker(getattr(__import__(module), name) if extension else object):
        _backend = None

        @property
        def sleep_mode_backend(self):
            self._backend = self._backend or SleepModeBackendFactory.create_backend(types.SimpleNamespace(sleep_mode_backend=backend))
            return self._backend

    return Worker()
