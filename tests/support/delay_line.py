"""Delay Ethernet frames between two new TAP devices: `delay_line.py NAME NAME SECONDS`. Many kernels lack netem."""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x1002


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
    return tap


def carry(left: int, right: int, delay_s: float) -> None:
    frames: deque[tuple[float, int, bytes]] = deque()
    while True:
        readable, _, _ = select.select([left, right], [], [], max(0.0, frames[0][0] - time.monotonic()) if frames else None)
        for source in readable:
            with suppress(BlockingIOError):
                while True:
                    frames.append((time.monotonic() + delay_s, left + right - source, os.read(source, 65536)))
        while frames and frames[0][0] <= time.monotonic():
            _, target, frame = frames.popleft()
            with suppress(OSError):  # the device is not up yet
                os.write(target, frame)


if __name__ == "__main__":
    taps = open_tap(sys.argv[1]), open_tap(sys.argv[2])
    print("ready", flush=True)
    carry(*taps, float(sys.argv[3]))
