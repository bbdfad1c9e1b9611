"""Find a Python with PyTorch and vLLM's source, which .ci/run installs, and run `weights_stand_in.py` with them."""

import os
from pathlib import Path

from installed_servers import FOLDER

PYTHON = FOLDER / "vllm/venv/bin/python"
NEWEST_SITE = FOLDER / "vllm-for-gpus"
OLDER_SITE = next(FOLDER.glob("vllm/venv/lib/python*/site-packages"), FOLDER)  # of the build for CPUs
IS_INSTALLED = PYTHON.exists() and (NEWEST_SITE / "vllm").exists()
SUPPORT = Path(__file__).parent


class WeightsServer:
    """The entry of one model on that stand-in, its faults and its starts."""

    def __init__(self, folder, name, site=NEWEST_SITE):
        self.name, self.folder = name, folder / name
        self.folder.mkdir()
        self._program = self.folder / "program"
        self._program.write_text(f'#!/bin/sh\nexec "{PYTHON}" "{SUPPORT}/weights_stand_in.py" "{site}" "{self.folder}" "$@"\n')
        self._program.chmod(0o755)

    def entry(self, more=""):
        options = f'options.program = "{self._program}"\noptions.env.HF_HUB_OFFLINE = "1"\n{more}\n'
        return f'[models.{self.name}]\npreset = "vllm"\nsource = "hf:some/model"\nsize = "60MB"\n{options}'

    def fault(self, name):
        (self.folder / name).touch()

    @property
    def starts(self):
        """The process id of each start."""
        return [int(line) for line in (self.folder / "starts").read_text().split()]

    def file(self):
        """Return a path to the running server's file of weights, or None."""
        links = Path(f"/proc/{self.starts[-1]}/fd").glob("*")
        return next((link for link in links if "/sleep/weights/" in os.path.realpath(link)), None)
