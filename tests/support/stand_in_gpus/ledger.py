"""The memory of the stand-in GPUs. Needs only the standard library; devices.c follows the same rules.

The file held/PID.CARD has the bytes that a process holds on a card. They count while the process keeps that file locked, so they are freed
however it ends. An allocation locks settings.json.
"""

import fcntl
import json
import os
import time
from pathlib import Path

FOLDER_VARIABLE = "GPU_STAND_IN_FOLDER"  # Roost passes GPU_* on to model processes
VARIABLES = {"CUDA": "CUDA_VISIBLE_DEVICES", "ROCm": "HIP_VISIBLE_DEVICES", "Vulkan": "GGML_VK_VISIBLE_DEVICES"}
OTHER_PID = 1  # stands for another program, which never ends


class Ledger:
    def __init__(self, folder=None):
        self.folder = Path(folder or os.environ[FOLDER_VARIABLE])
        self.settings = json.loads((self.folder / "settings.json").read_text())
        self.cards = self.settings["cards"]
        self._mine = {}  # card: (locked file, bytes)

    def holders(self, card):
        """Return the bytes that each process holds on a card, by process id."""
        held = {int(file.stem): int(file.read_text() or 0) for file in (self.folder / "held").glob(f"*.{card}") if self.is_held(file)}
        return {pid: size for pid, size in held.items() if size}

    def used(self, card):
        return sum(self.holders(card).values())

    def is_held(self, file):
        if int(file.stem) == OTHER_PID or (self.folder / "late").exists():
            return True
        try:
            with file.open() as opened:
                fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            pass
        return False

    @property
    def loss(self):
        """What `StandInGpus.lose` has set, or None."""
        try:
            return json.loads((self.folder / "loss.json").read_text())
        except FileNotFoundError:
            return None

    def openable(self):
        """Return the visible cards that this process can open, and CUDA's error if there are none because some are lost."""
        loss, visible = self.loss, self.visible()
        cards = [card for card in visible if loss is None or loss["context"] or card not in loss["cards"]]
        return cards, loss["cuda"] if visible and not cards else ""

    def context_error(self, card):
        """Return CUDA's error code for a new context on a card, or 0."""
        loss = self.loss
        return loss["context"] if loss and card in loss["cards"] else 0

    def visible(self):
        """Return the cards that this process sees. As in CUDA, the list ends at the first entry that names no single device."""
        setting = os.environ.get(VARIABLES.get(self.settings["vendor"], ""))
        if setting is None:
            return list(range(len(self.cards)))
        seen = []
        for entry in map(str.strip, setting.split(",")):
            named = [at for at, card in enumerate(self.cards) if entry == str(card["gpu"]) or (entry and card["uuid"].startswith(entry))]
            if len({self.cards[at]["gpu"] for at in named}) != 1:
                break
            seen.append(named[0])
        return seen

    def _actual(self, card):
        """Return where this process's memory for `card` is, since a restore may have moved it."""
        if card not in self._mine or (self.folder / "held" / f"{os.getpid()}.{card}").exists():
            return card
        return next((int(file.suffix[1:]) for file in (self.folder / "held").glob(f"{os.getpid()}.*")), card)

    def allocate(self, card, size_bytes):
        """Take memory for this process, and its context the first time. Raises MemoryError with CUDA's words."""
        while self._mine and (self.folder / "locked" / str(os.getpid())).exists():  # as a CUDA call waits; see checkpoints.py
            time.sleep(0.01)
        with (self.folder / "settings.json").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            size_bytes += 0 if card in self._mine else self.settings["context_bytes"]
            actual = self._actual(card)
            if self.used(actual) + size_bytes > self.cards[actual]["total"]:
                with (self.folder / "failures").open("a") as failures:
                    failures.write(f"{actual}\n")
                raise MemoryError(f"CUDA out of memory. Tried to allocate {size_bytes / 2**20:.2f} MiB")
            if card not in self._mine:
                os.open(self.folder / "nvidia-uvm", os.O_RDONLY | os.O_CREAT)  # CUDA keeps this device open
                self._mine[card] = os.open(self.folder / "held" / f"{os.getpid()}.{card}", os.O_WRONLY | os.O_CREAT), 0
                fcntl.flock(self._mine[card][0], fcntl.LOCK_EX)
            file, held = self._mine[card]
            self._mine[card] = file, held + size_bytes
            os.pwrite(file, b"%20d" % (held + size_bytes), 0)
