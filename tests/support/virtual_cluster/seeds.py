"""Play seeds, each in a fork of this process, and print a line of JSON for each. Exit with 1 if any has a violation."""

import argparse
import gc
import json
import os
import sys
import tempfile
from pathlib import Path

from virtual_cluster import machine


def print_log(events):
    lines = [(float(each.split()[0]), f"== {each.partition(' ')[2]}") for each in events]
    lines += [(at, f"{process and process.name} {level} {fields}") for at, process, level, fields in machine.log_lines]
    for at, text in sorted(lines, key=lambda line: line[0]):
        print(f"{at:.3f} {text}", file=sys.stderr)


def main(package, prepare):
    """Run a package's command. `prepare` gets a folder that all seeds share, and returns the function that plays a seed in its own."""
    parser = argparse.ArgumentParser(prog=f"python -m {package}")
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int, nargs="?")
    parser.add_argument("--log", action="store_true")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":  # or sets of texts would have another order each time
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    for name in [name for name in os.environ if name.startswith(("ROOST_", "XDG_", "OTEL_", "CUDA_"))]:
        del os.environ[name]
    machine.install()
    has_failed = False
    with tempfile.TemporaryDirectory() as shared:
        play = prepare(Path(shared))
        gc.freeze()
        for seed in range(options.first, (options.last or options.first) + 1):
            with tempfile.TemporaryDirectory() as folder:
                if not (child := os.fork()):
                    os.environ["HOME"] = os.environ["TMPDIR"] = tempfile.tempdir = folder
                    result = play(seed, Path(folder))
                    if options.log:
                        print_log(result["events"])
                    print(json.dumps(result), flush=True)
                    os._exit(bool(result["violations"]))  # a killed service's `finally` blocks must not run
                has_failed |= os.waitpid(child, 0)[1] != 0
    sys.exit(has_failed)
