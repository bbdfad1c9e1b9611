"""Call the checkpoint functions of NVIDIA's driver on other processes. It needs only the standard library.

It answers each line of JSON on stdin with one on stdout. The structures and states are those of cuda.h, CUDA 13.0.

    {"call": "checkpoint", "pids": [7, 8]}                  ->  {"pids": [8]}, those that use CUDA
    {"call": "restore", "pids": [8], "old": 0, "new": 1}    ->  {"pids": [8]}
    after a failure                                         ->  {"error": "...", "code": 2, "is_unsupported": false}
"""

import ctypes
import json
import signal
import sys
from typing import Any, Final

LOCK_TIMEOUT_MS: Final = 10_000  # a lock waits for the GPU's queued work, and a sleeping server has none
_NOT_SUPPORTED: Final = 801  # CUDA_ERROR_NOT_SUPPORTED
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_Uuid: Final = ctypes.c_ubyte * 16


class _LockArgs(ctypes.Structure):
    _fields_ = (("timeoutMs", ctypes.c_uint), ("reserved0", ctypes.c_uint), ("reserved1", ctypes.c_uint64 * 7))


class _ReservedArgs(ctypes.Structure):
    _fields_ = (("reserved", ctypes.c_uint64 * 8),)


class _GpuPair(ctypes.Structure):
    _fields_ = (("oldUuid", _Uuid), ("newUuid", _Uuid))


class _RestoreArgs(ctypes.Structure):
    _fields_ = (("gpuPairs", ctypes.POINTER(_GpuPair)), ("gpuPairsCount", ctypes.c_uint), ("reserved", ctypes.c_char * 52))


class _CallFailed(Exception):
    def __init__(self, why: str, code: int = 0, *, is_unsupported: bool = False) -> None:
        super().__init__(why)
        self.code = code
        self.is_unsupported = is_unsupported


class _Cuda:
    """The initialised driver. This process opens no context, so it takes no GPU memory."""

    def __init__(self) -> None:
        try:
            self._library = ctypes.CDLL("libcuda.so.1")
        except OSError as error:
            raise _CallFailed(str(error), is_unsupported=True) from error
        if not hasattr(self._library, "cuCheckpointProcessLock"):
            raise _CallFailed("the driver has no checkpoint functions; they need version 570", is_unsupported=True)
        self._call("cuInit", 0)

    def checkpoint(self, candidates: list[int]) -> list[int]:
        """Checkpoint those of the processes that use CUDA, and return them."""
        state = ctypes.c_int()
        errors = {pid: self._library.cuCheckpointProcessGetState(pid, ctypes.byref(state)) for pid in candidates}
        pids = [pid for pid, error in errors.items() if not error]  # a forked process may only have inherited the device
        if not pids:
            self._check("cuCheckpointProcessGetState", errors[candidates[-1]])
        for pid in pids:  # all are locked first, since one may wait for another's work
            self._call("cuCheckpointProcessLock", pid, ctypes.byref(_LockArgs(LOCK_TIMEOUT_MS)))
        for pid in pids:
            self._call("cuCheckpointProcessCheckpoint", pid, ctypes.byref(_ReservedArgs()))
        return pids

    def restore(self, pids: list[int], old: int, new: int) -> list[int]:
        """Restore processes that were checkpointed on the GPU with the number `old`, on the GPU `new`."""
        arguments = _RestoreArgs()
        if old != new:
            pairs = self._swap(old, new)
            arguments = _RestoreArgs((_GpuPair * len(pairs))(*pairs), len(pairs))
        for pid in pids:
            self._call("cuCheckpointProcessRestore", pid, ctypes.byref(arguments))
        for pid in pids:
            self._call("cuCheckpointProcessUnlock", pid, ctypes.byref(_ReservedArgs()))
        return pids

    def _swap(self, old: int, new: int) -> list[_GpuPair]:
        """Return pairs that exchange two GPUs. The driver wants a pair for every GPU, also for those that the process does not use."""
        count = ctypes.c_int()
        self._call("cuDeviceGetCount", ctypes.byref(count))
        exchanged = {old: new, new: old}
        return [_GpuPair(self._uuid(number), self._uuid(exchanged.get(number, number))) for number in range(count.value)]

    def _uuid(self, number: int) -> ctypes.Array[ctypes.c_ubyte]:
        device, uuid = ctypes.c_int(), _Uuid()
        self._call("cuDeviceGet", ctypes.byref(device), number)
        self._call("cuDeviceGetUuid_v2", ctypes.byref(uuid), device)
        return uuid

    def _call(self, function: str, *arguments: object) -> None:
        self._check(function, getattr(self._library, function)(*arguments))

    def _check(self, function: str, error: int) -> None:
        if error:
            text = ctypes.c_char_p()
            self._library.cuGetErrorString(error, ctypes.byref(text))
            message = (text.value or b"unknown error").decode(errors="replace")
            # A later call may refuse only this process, as for its managed memory.
            is_unsupported = error == _NOT_SUPPORTED and function == "cuCheckpointProcessGetState"
            raise _CallFailed(f"{function}: {message} ({error})", error, is_unsupported=is_unsupported)


def main() -> None:
    """Serve requests until stdin ends."""
    ctypes.pythonapi.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # a call that hangs would never see the end of stdin
    cuda = None
    for line in sys.stdin:
        request = json.loads(line)
        reply: dict[str, Any]
        try:
            cuda = cuda or _Cuda()
            if request["call"] == "checkpoint":
                reply = {"pids": cuda.checkpoint(request["pids"])}
            else:
                reply = {"pids": cuda.restore(request["pids"], request["old"], request["new"])}
        except _CallFailed as error:
            reply = {"error": str(error), "code": error.code, "is_unsupported": error.is_unsupported}
        sys.stdout.write(f"{json.dumps(reply)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
