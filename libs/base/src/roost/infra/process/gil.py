"""Share the interpreter between a working thread and the event loop."""

from typing import Final

PAUSE_S: Final = 0.0005  # between a thread's steps; without it, the thread would retake the GIL before the event loop wakes up
