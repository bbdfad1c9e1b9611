"""Exec etcd from `python -m roost.cli.local.etcd FOLDER ARGUMENTS`, because the local cluster starts every process as a Python module."""

import os
import shutil
import sys
from typing import Final

PROGRAM: Final = "etcd"
INSTALL_HINT: Final = "etcd is not installed; several coordinators need it for leader election (Debian and Ubuntu: apt install etcd-server)"


def is_installed() -> bool:
    return shutil.which(PROGRAM) is not None


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.execvp(PROGRAM, [PROGRAM, *sys.argv[2:]])  # noqa: S606  # deliberately no shell
