"""Add the stand-in GPUs to llama.cpp in each process of the `llama-server` engine, and of plain_llama.py."""

import ctypes
import runpy
import sys
from pathlib import Path

if any(word.endswith(("llama_server.child", "plain_llama.py")) for word in sys.orig_argv):
    ledger = runpy.run_path(str(Path(__file__).parent.parent / "ledger.py"))["Ledger"]()
    if ledger.settings["library"]:
        import xllamacpp.xllamacpp as native

        devices = ctypes.CDLL(ledger.settings["library"])
        devices.set_up(native.__file__.encode(), bytes(ledger.folder), ctypes.c_size_t(ledger.settings["context_bytes"]))
        for number, card in enumerate(ledger.visible()):
            devices.add_device(f"{ledger.settings['vendor']}{number}".encode(), card, ctypes.c_size_t(ledger.cards[card]["total"]))
