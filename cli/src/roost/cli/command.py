"""The `roost` command's entry, which is there without the packages that the command needs: then it says so."""

from __future__ import annotations

import signal
import sys

from roost.service.process.early_signals import import_quickly

_EXIT_NOT_INSTALLED = 1


def main() -> None:
    """Runs the command, or exits 1 with one line that names the extra to install."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # and not ignored, as behind `nohup`
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends what is still being loaded without a traceback
    if sys.argv[1:] == ["--version"] and _has_shown_version():
        return
    from roost.cli.extras import advice, missing_extra  # noqa: PLC0415 - all imports come after the first line

    import_quickly()
    extra = missing_extra("roost.cli.app")
    if extra is not None:
        sys.stderr.write(f"{advice({extra})}\n")
        sys.exit(_EXIT_NOT_INSTALLED)
    from roost.cli.app import main as run  # noqa: PLC0415 - it imports what may be absent

    run()


def _has_shown_version() -> bool:
    """False where the output takes nothing: the whole command tells what is wrong with it."""
    from roost.cli.version import version_line  # noqa: PLC0415

    try:
        print(version_line(), flush=True)
    except OSError:
        return False
    return True
