"""A stand-in for the checkpoint functions of libcuda, with the states, structures and errors that cuda.h of CUDA 13.0 describes.

A process uses CUDA once `Ledger.allocate` has given it a context. A checkpoint moves its files from held/ to parked/, and a restore moves
them back, perhaps to another card. While locked/PID exists, its allocations wait. See `StandInGpus.checkpoint_fault` for the faults.
"""

import ctypes
import fcntl
import os
import struct
import threading
import uuid

INVALID_VALUE, OUT_OF_MEMORY, NOT_INITIALIZED, INVALID_DEVICE, ILLEGAL_STATE, NOT_SUPPORTED = 1, 2, 3, 101, 401, 801
RUNNING, LOCKED, CHECKPOINTED = range(3)
ARGUMENT_BYTES, PAIR_BYTES = 64, 32


class StandInCheckpoints:
    def __init__(self, ledger):
        self._ledger, self._folder, self._is_initialised = ledger, ledger.folder, False

    def __getattr__(self, name):
        """Look up cuCheckpointProcess*, as in a library, and put the faults and the common checks before it."""
        step = name.removeprefix("cuCheckpointProcess")
        if step == name or self._ledger.settings.get("cuda_version", 12080) < 12080:
            raise AttributeError(name)

        def call(pid, pointer):
            with (self._folder / "checkpoint_calls").open("a") as calls:
                calls.write(f"{os.getpid()} {step} {pid}\n")
            if (fault := self._fault(step)) == "hang":
                threading.Event().wait()
            if fault == "crash":
                os._exit(1)
            if fault.isdecimal():
                return int(fault)
            if not self._is_initialised or not (self._files("held", pid) or self._files("parked", pid)):
                return NOT_INITIALIZED
            if step == "GetState":
                pointer._obj.value = self._state(pid)
                return 0
            arguments = bytes(pointer._obj)
            needed_state, used_bytes = {"Lock": (RUNNING, 4), "Restore": (CHECKPOINTED, 12)}.get(step, (LOCKED, 0))
            if len(arguments) != ARGUMENT_BYTES or any(arguments[used_bytes:]):
                return INVALID_VALUE
            return getattr(self, f"_{step.lower()}")(pid, arguments) or 0 if self._state(pid) == needed_state else ILLEGAL_STATE

        return call

    def cuInit(self, _):
        self._is_initialised = True
        return 0

    def cuDeviceGetCount(self, count):
        count._obj.value = len(self._ledger.visible())
        return 0

    def cuDeviceGet(self, device, number):
        device._obj.value = number
        return 0 if number < len(self._ledger.visible()) else INVALID_DEVICE

    def cuDeviceGetUuid_v2(self, target, device):
        target._obj[:] = self._uuids()[self._ledger.visible()[device.value]]
        return 0

    def cuGetErrorString(self, error, text):
        text._obj.value = {OUT_OF_MEMORY: b"out of memory", NOT_SUPPORTED: b"operation not supported"}.get(error)
        return 0

    def _fault(self, step):
        file = self._folder / f"checkpoint_fault.{step}"
        return file.read_text() if file.exists() else ""

    def _uuids(self):
        return [uuid.UUID(card["uuid"][4:]).bytes for card in self._ledger.cards]

    def _files(self, kind, pid):
        return [file for file in (self._folder / kind).glob(f"{pid}.*") if self._ledger.is_held(file)]

    def _state(self, pid):
        if self._files("parked", pid):
            return CHECKPOINTED
        return LOCKED if (self._folder / "locked" / str(pid)).exists() else RUNNING

    def _lock(self, pid, _):
        (self._folder / "locked" / str(pid)).touch()

    def _unlock(self, pid, _):
        (self._folder / "locked" / str(pid)).unlink()

    def _checkpoint(self, pid, _):
        for file in self._files("held", pid):
            file.rename(self._folder / "parked" / file.name)

    def _restore(self, pid, arguments):
        address, count = struct.unpack_from("PI", arguments)
        cards, uuids, targets = self._ledger.cards, self._uuids(), {}
        if count:
            raw = ctypes.string_at(address, count * PAIR_BYTES)
            pairs = {raw[at : at + 16]: raw[at + 16 : at + 32] for at in range(0, len(raw), PAIR_BYTES)}
            if self._ledger.settings.get("cuda_version", 12080) < 13000 or not sorted(pairs) == sorted(pairs.values()) == sorted(uuids):
                return INVALID_VALUE
            if self._fault("Restore") != "stay":
                targets = {uuids.index(old): uuids.index(new) for old, new in pairs.items()}
        with (self._folder / "settings.json").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for file in self._files("parked", pid):
                old = int(file.suffix[1:])
                new = targets.get(old, old)
                if cards[new]["total"] != cards[old]["total"]:  # another type of GPU
                    return INVALID_VALUE
                if self._ledger.used(new) + int(file.read_text()) > cards[new]["total"]:
                    with (self._folder / "failures").open("a") as failures:
                        failures.write(f"{new}\n")
                    return OUT_OF_MEMORY
                file.rename(self._folder / "held" / f"{pid}.{new}")
        return 0
