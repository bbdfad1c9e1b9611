"""Read single key presses from a terminal, and restore its settings afterwards."""

from __future__ import annotations

import asyncio
import os
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from roost.cli.top.view_state import split_keys

_READ_BYTES = 1024


@contextmanager
def read_keys(descriptor: int, on_key: Callable[[str], None]) -> Iterator[None]:
    """Call `on_key` from the event loop for each key press while the block runs. `descriptor` must be a terminal."""
    loop, before = asyncio.get_running_loop(), termios.tcgetattr(descriptor)

    def read() -> None:
        typed = os.read(descriptor, _READ_BYTES)
        if not typed:  # the terminal was closed
            loop.remove_reader(descriptor)
            on_key("q")
        for key in split_keys(typed.decode("utf-8", "replace")):
            on_key(key)

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
