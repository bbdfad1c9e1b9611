"""shifted_clock.py FILE MODULE ARGUMENT...: run a module with a wall clock that is ahead by the seconds in FILE, a double."""

import mmap
import runpy
import struct
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    with Path(sys.argv[1]).open("rb") as file:
        shift = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    real_time = time.time
    time.time = lambda: real_time() + struct.unpack("d", shift)[0]
    module = sys.argv[2]
    del sys.argv[1:3]
    del sys.path[0]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
