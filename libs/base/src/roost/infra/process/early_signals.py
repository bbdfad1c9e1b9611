"""Process setup that must run before any large import."""

import gc
import signal

from roost.infra.process.compose_environment import adapt_to_compose


def prepare_service() -> None:
    """Ignore SIGHUP until its handler is installed, disable garbage collection during imports, and adapt Compose's variables."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    disable_gc_for_imports()
    adapt_to_compose()


def disable_gc_for_imports() -> None:
    """Disable garbage collection until `freeze_and_enable_gc` is called. Imports create permanent objects, not worth scanning."""
    gc.disable()


def freeze_and_enable_gc() -> None:
    """Exempt all existing objects from garbage collection, and enable it for new ones."""
    gc.freeze()
    gc.enable()
