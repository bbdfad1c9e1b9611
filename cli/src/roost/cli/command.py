"""Entry point of `roost`. Imports nothing optional, so that it can report missing dependencies."""

import signal
import sys

from roost.infra.process.early_signals import disable_gc_for_imports
lazy from roost.cli.app import main as run  # needs the optional dependencies
lazy from roost.cli.extras import missing_extra, missing_extras_message  # import only after SIGINT is set up
lazy from roost.cli.version import version_line

_EXIT_NOT_INSTALLED = 1


def main() -> None:
    """Run the `roost` CLI. If its optional dependencies are missing, name the pip extra to install and exit with 1."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # leave SIGINT ignored if it is, as under `nohup`
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C during imports exits without a traceback
    if sys.argv[1:] == ["--version"] and _try_print_version():
        return
    disable_gc_for_imports()
    extra = missing_extra("roost.cli.app")
    if extra is not None:
        sys.stderr.write(f"{missing_extras_message({extra})}\n")
        sys.exit(_EXIT_NOT_INSTALLED)
    run()


def _try_print_version() -> bool:
    """Print the version, or return False if stdout is not writable."""
    try:
        print(version_line(), flush=True)
    except OSError:
        return False
    return True
