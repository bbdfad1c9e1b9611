"""A terminal that gives its keys one at a time, and is as it was when it is left."""

from __future__ import annotations

import asyncio
import os
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from roost.cli.top.view_state import keys_in

_READ_BYTES = 1024


@contextmanager
def keys_from(descriptor: int, pressed: Callable[[str], None]) -> Iterator[None]:
    """Has `pressed` called with each key, from the running loop. Needs a terminal."""
    loop, before = asyncio.get_running_loop(), termios.tcgetattr(descriptor)

    def read() -> None:
        typed = os.read(descriptor, _READ_BYTES)
        if not typed:  # the terminal has gone
            loop.remove_reader(descriptor)
            pressed("q")
        for key in keys_in(typed.decode("utf-8", "replace")):
            pressed(key)

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
