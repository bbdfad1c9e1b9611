"""What a process does before it imports anything large."""

from __future__ import annotations

import gc
import signal


def begin_to_serve() -> None:
    """A SIGHUP that comes before it is heard ends nothing, and `import_quickly`."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    import_quickly()


def import_quickly() -> None:
    """No garbage is looked for until `collect_garbage`: what is imported stays, and to look through it again and again takes time."""
    gc.disable()


def collect_garbage() -> None:
    """From now on it is, in what comes after."""
    gc.freeze()
    gc.enable()
