"""What Roost costs while no model is loaded: processes, memory, CPU and wake-ups, and the time to start and to stop.

`bench_idle.py [MODELS] [--seconds 30]`. Linux only. `roost serve` and `roost up --workers 1` take turns; by default on the built-in models.
PSS divides shared pages among the processes that map them, so run no other Python program from the same environment meanwhile.
"""

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from foreground import Foreground
from unique_ports import free_gateway_port, free_port, free_ports

SETTLE_S = 5.0


def activity(processes: Sequence[psutil.Process]) -> tuple[float, int]:
    """Return the CPU seconds and the number of times scheduled, summed over all threads."""
    rows = [path.read_text().split() for each in processes for path in Path(f"/proc/{each.pid}/task").glob("*/schedstat")]
    return sum(int(row[0]) for row in rows) / 1e9, sum(int(row[2]) for row in rows)


def measure(name: str, flags: Sequence[str], folder: Path, seconds: float) -> None:
    command = [sys.executable, "-m", "roost.cli", *name.split(), *flags, f"--coordinator-port={free_port()}", f"--state-dir={folder}"]
    began = time.monotonic()
    with Foreground(command, folder / "output", os.environ | {"ROOST_MODELS_DIR": str(folder / "store")}) as server:
        server.printed("Ready")
        start_s = time.monotonic() - began
        time.sleep(SETTLE_S)
        main = psutil.Process(server.process.pid)
        processes = [main, *main.children(recursive=True)]
        before = activity(processes)
        time.sleep(seconds)
        cpu_s, wakeups = (now - then for now, then in zip(activity(processes), before, strict=True))
        memory = [each.memory_full_info() for each in processes]
        sizes = f"{sum(each.pss for each in memory) / 1e6:.0f} MB; {sum(each.rss for each in memory) / 1e6:.0f} MB"
        began = time.monotonic()
        assert server.stop() == 0
    cells = (len(processes), sizes, f"{cpu_s / seconds:.2%}", f"{wakeups / seconds:.0f}", f"{start_s:.1f} s")
    print(f"| `roost {name}` | {' | '.join(map(str, cells))} | {time.monotonic() - began:.1f} s |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("models", nargs="?", type=Path)
    arguments = parser.parse_args()
    models, seconds = [str(arguments.models.absolute())] if arguments.models else [], arguments.seconds
    print("| Command | Processes | PSS; RSS | Share of a core | Wake-ups per second | Start | Stop |\n|---|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="roost-bench-") as name:
        folder = Path(name)
        measure("serve", [*models, "--port=0", "--console-port=0"], folder, seconds)
        ports = [f"--gateway-port={free_gateway_port()}", f"--base-worker-port={free_ports(2)}", "--no-metrics"]
        measure("up --workers 1", [*(f"--models={each}" for each in models), f"--log-dir={folder}", *ports], folder, seconds)


if __name__ == "__main__":
    main()
