"""Stand-in GPUs: cards with bounded memory that all processes share through a folder. They compute on the CPU.

    gpus = StandInGpus(tmp_path / "gpus", [100 * MB, 100 * MB])
    gpus.install(monkeypatch)                                # for a worker in the test's process
    subprocess.run(..., env=os.environ | gpus.environment)   # for any other process
    gpus.take(0, 30 * MB)                                    # another program's memory
    gpus.lose("unknown error"), gpus.recover()               # as after a suspend
    gpus.holders(0), gpus.used(0), gpus.failures()           # the ledger, which Roost cannot influence

Four parts use the cards, and each honours the vendor's device variable:
- site/pynvml.py stands in for NVML.
- devices.c adds the cards to the real llama.cpp of the xllamacpp package, in each process of the `llama-server` engine.
- `Ledger.allocate` serves stand-in servers.
- checkpoints.py stands in for the driver's checkpoints of those servers.
"""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from stand_in_gpus.ledger import FOLDER_VARIABLE, OTHER_PID, VARIABLES, Ledger

MB = 1_000_000
HERE = Path(__file__).parent


class StandInGpus(Ledger):
    """Cards with `sizes` bytes each. A list in place of a size is a GPU in MIG mode, whose instances each count as a card.

    `vendor` is the start of llama.cpp's device names; only "CUDA" has NVML. Without `llama_cpp`, llama.cpp is a CPU build and no
    compiler is needed. In a container, NVML lists no process (`hides_pids=True`) or the host's process ids (`hides_pids="host"`). Each
    process takes `context_bytes` of each card it uses. A card of 0 bytes shares the host's memory.
    """

    def __init__(self, folder, sizes, *, vendor="CUDA", llama_cpp=True, hides_pids=False, context_bytes=5 * MB):
        cards = []
        for gpu, size in enumerate(sizes):
            for instance, total in enumerate(size) if isinstance(size, list) else [(None, size)]:
                uuid = gpu_uuid(gpu) if instance is None else f"MIG-{gpu:04x}{instance:04x}-1111-2222-3333-444444444444"
                cards.append({"gpu": gpu, "gpu_uuid": gpu_uuid(gpu), "instance": instance, "uuid": uuid, "total": total})
        for name in ("held", "parked", "locked"):
            (folder / name).mkdir(parents=True)
        library = str(folder / "devices.so") if llama_cpp else ""
        if library:
            Path(library).write_bytes(_compiled_devices())
        settings = {"cards": cards, "vendor": vendor, "library": library, "hides_pids": hides_pids, "context_bytes": context_bytes}
        (folder / "settings.json").write_text(json.dumps(settings))
        super().__init__(folder)

    @property
    def environment(self):
        """The variables that give a process, and the processes that it starts, these GPUs."""
        paths = [str(HERE / "site"), *filter(None, [os.environ.get("PYTHONPATH")])]
        return {FOLDER_VARIABLE: str(self.folder), "PYTHONPATH": os.pathsep.join(paths)}

    def install(self, monkeypatch):
        """Give the test's own process these GPUs, all of them visible. Return self."""
        for name in VARIABLES.values():
            monkeypatch.delenv(name, raising=False)
        for name, value in self.environment.items():
            monkeypatch.setenv(name, value)
        spec = importlib.util.spec_from_file_location("stand_in_pynvml", HERE / "site" / "pynvml.py")
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        for name in dir(module):
            if name.lower().startswith("nvml"):
                monkeypatch.setattr(f"pynvml.{name}", getattr(module, name))
        return self

    def take(self, card, size_bytes):
        """Set the memory that another program holds on a card."""
        (self.folder / "other").write_text(str(size_bytes))
        (self.folder / "other").replace(self.folder / "held" / f"{OTHER_PID}.{card}")

    def delay_release(self):
        """From now until `release`, keep the memory of processes that end, as drivers do for a moment."""
        for file in (self.folder / "held").iterdir():
            if not self.is_held(file):
                file.unlink()
        (self.folder / "late").touch()

    def release(self):
        (self.folder / "late").unlink()

    def set_unreadable(self, *, is_unreadable):
        """Make NVML's readings fail, as when a GPU falls off the bus, or work again."""
        file = self.folder / "unreadable"
        file.touch() if is_unreadable else file.unlink()

    def lose(self, cuda, *, cards=None, nvml_init=0, nvml_card=0, context=0):
        """Keep new processes from opening `cards` (default: all). `cuda` is CUDA's message; the next two are NVML's error codes.

        With `context`, CUDA still lists the cards, and gives that error code for a context on them.
        """
        cards = list(range(len(self.cards))) if cards is None else cards
        loss = {"cuda": cuda, "cards": cards, "nvml_init": nvml_init, "nvml_card": nvml_card, "context": context}
        (self.folder / "loss").write_text(json.dumps(loss))
        (self.folder / "loss").replace(self.folder / "loss.json")

    def recover(self):
        (self.folder / "loss.json").unlink()

    def set_driver(self, cuda_version):
        """Choose the driver, before `install`: 12080 (the default) can checkpoint, 13000 can also move, and older ones neither."""
        self.settings["cuda_version"] = cuda_version
        (self.folder / "settings.json").write_text(json.dumps(self.settings))
        return self

    def checkpoint_fault(self, step, fault):
        """Make cuCheckpointProcess`step` return an error code, "hang" or "crash". With "stay", Restore ignores its pairs. "" ends it."""
        (self.folder / f"checkpoint_fault.{step}").write_text(str(fault))

    def checkpoint_calls(self):
        """Return (the caller's process id, step, the target's process id) for each call of the checkpoint functions."""
        file = self.folder / "checkpoint_calls"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(int(caller), step, int(target)) for caller, step, target in map(str.split, lines)]

    def parked(self):
        """Return the ids of the living processes that are checkpointed."""
        return {int(file.stem) for file in (self.folder / "parked").iterdir() if self.is_held(file)}

    def failures(self):
        """Return the card of each allocation that has failed for lack of memory."""
        file = self.folder / "failures"
        return [int(line) for line in file.read_text().split()] if file.exists() else []


def gpu_uuid(gpu):
    return f"GPU-{0xA0 + gpu:02x}bc0000-1111-2222-3333-444444444444"


@cache
def _compiled_devices():
    import pytest  # noqa: PLC0415 - stand-in servers import this package without site-packages

    pytest.importorskip("xllamacpp")
    if sys.platform != "linux":
        pytest.skip("stand-in GPUs for llama.cpp need its CPU build for Linux")
    if not (compiler := shutil.which("gcc") or shutil.which("cc")):
        pytest.skip("stand-in GPUs for llama.cpp need a C compiler (gcc)")
    with tempfile.TemporaryDirectory() as folder:
        library = Path(folder) / "devices.so"
        subprocess.run([compiler, "-std=gnu11", "-shared", "-fPIC", "-o", library, HERE / "devices.c", "-ldl"], check=True)
        return library.read_bytes()
