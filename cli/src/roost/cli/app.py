"""Build the `roost` command from the installed subcommand entry points."""

import importlib.metadata
import os
import signal
import sys
from typing import Annotated

import typer

from roost.cli.exits import exit_codes_help
from roost.cli.root_help import RootGroup
from roost.cli.runner import print_stderr, run_with_io_errors
from roost.cli.version import version_line
from roost.infra.environment import COMMON_PREFIX, strip_quotes
from roost.infra.process.compose_environment import adapt_to_compose
from roost.infra.process.early_signals import freeze_and_enable_gc

SUBCOMMAND_GROUP = "roost.verbs"  # entry-point group: maps a subcommand's name to the function that registers its module's subcommands


def _show_version(is_requested: bool) -> None:
    if is_requested:
        print(version_line())
        raise typer.Exit


def _root(
    version: Annotated[bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")] = False,
) -> None:
    """Roost routes each inference request to a worker that already has the model loaded."""


def build_app(subcommand: str = "") -> typer.Typer:
    """Build the Typer app. If the named subcommand is installed, import only its module, which shortens startup."""
    app = typer.Typer(
        name="roost",
        cls=RootGroup,
        no_args_is_help=True,
        pretty_exceptions_show_locals=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
        epilog=exit_codes_help(),
    )
    app.callback()(_root)
    add_subcommands(app, subcommand)
    return app


def add_subcommands(app: typer.Typer, subcommand: str) -> None:
    """Add the named subcommand to `app`, or all subcommands if the name is unknown. Report and skip modules that fail to import."""
    installed = importlib.metadata.entry_points(group=SUBCOMMAND_GROUP)
    modules = {each.value: each for each in installed.select(name=subcommand) or sorted(installed, key=lambda each: each.value)}
    for value, entry_point in modules.items():
        try:
            register = entry_point.load()
        except (ImportError, AttributeError) as error:
            print_stderr(f"roost: subcommand {entry_point.name!r} ({value}) cannot be loaded: {error}")
        else:
            register(app)


def main() -> None:
    run_with_io_errors(_run)


def _run() -> None:
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")  # model output must not crash a terminal with a limited encoding
    os.environ.update({name: strip_quotes(value) for name, value in os.environ.items() if name.startswith(COMMON_PREFIX)})
    adapt_to_compose()
    # bash tab completion passes the command line here
    completed = os.environ.get("COMP_WORDS", "") if "_ROOST_COMPLETE" in os.environ else ""
    app = build_app(*(completed.split() or sys.argv)[1:2])
    freeze_and_enable_gc()
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # set by `command.main`; from here on, Ctrl-C must run cleanup code
        signal.signal(signal.SIGINT, signal.default_int_handler)
    app()
