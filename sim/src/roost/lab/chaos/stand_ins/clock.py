"""Run a module with a shifted wall clock: `python -m roost.lab.chaos.stand_ins.clock SECONDS MODULE ARGUMENT...`."""

import runpy
import sys
import time


def main(shift_s: float, arguments: list[str]) -> None:
    """Shift `time.time` by `shift_s`, then run the module `arguments[0]` with the remaining arguments."""
    seconds, nanoseconds = time.time, time.time_ns
    vars(time).update(time=lambda: seconds() + shift_s, time_ns=lambda: nanoseconds() + int(shift_s * 1e9))
    sys.argv = arguments
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2:])
