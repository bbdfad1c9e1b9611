"""Add the stand-in GPUs to llama.cpp in each process of the `llama-server` engine, and of plain_llama.py.

The process that asks CUDA's driver gets a stand-in for that.
"""

import ctypes
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

GGML_LOG_LEVEL_ERROR = 4
CUDA_ERROR_UNKNOWN = 999

if any(word.endswith(("llama_server.child", "plain_llama.py")) for word in sys.orig_argv):
    ledger = runpy.run_path(str(Path(__file__).parent.parent / "ledger.py"))["Ledger"]()
    if ledger.settings["library"]:
        import xllamacpp.xllamacpp as native

        devices = ctypes.CDLL(ledger.settings["library"])
        devices.set_up(native.__file__.encode(), bytes(ledger.folder), ctypes.c_size_t(ledger.settings["context_bytes"]))
        cards, error = ledger.openable()
        if error:  # as ggml_cuda_init does, through ggml's own logger
            line = b"%s: failed to initialize CUDA: %s\n"
            ctypes.CDLL(native.__file__).ggml_log_internal(GGML_LOG_LEVEL_ERROR, line, b"ggml_cuda_init", error.encode())
        for number, card in enumerate(cards):
            name, total = f"{ledger.settings['vendor']}{number}".encode(), ctypes.c_size_t(ledger.cards[card]["total"])
            devices.add_device(name, card, total, ledger.context_error(card))

if any(word.endswith("cuda_child.py") for word in sys.orig_argv):
    ledger = runpy.run_path(str(Path(__file__).parent.parent / "ledger.py"))["Ledger"]()
    cards, error = ledger.openable()

    def fill(pointer, value):
        pointer._obj.value = value
        return 0

    driver = SimpleNamespace(
        cuInit=lambda _: CUDA_ERROR_UNKNOWN if error else 0,
        cuDeviceGetCount=lambda count: fill(count, len(cards)),
        cuDeviceGet=fill,
        cuDeviceGetAttribute=lambda mode, *_: fill(mode, 3 if (ledger.folder / "exclusive").exists() else 0),
        cuDevicePrimaryCtxRetain=lambda _, device: ledger.context_error(cards[device.value]),
        cuDevicePrimaryCtxRelease=lambda _: 0,
        cuGetErrorString=lambda _, text: fill(text, MESSAGE),
    )
    MESSAGE = ((ledger.loss and ledger.loss["cuda"]) or "no CUDA-capable device is detected").encode()
    if ledger.settings["vendor"] == "CUDA":
        ctypes.CDLL = lambda _: driver

if any(word.endswith("checkpoint_child.py") for word in sys.orig_argv):
    ledger = runpy.run_path(str(Path(__file__).parent.parent / "ledger.py"))["Ledger"]()
    checkpoints = runpy.run_path(str(Path(__file__).parent.parent / "checkpoints.py"))["StandInCheckpoints"](ledger)
    ctypes.CDLL = lambda _: checkpoints
