"""The `roost` command, put together from the families of verbs that are installed."""

from __future__ import annotations

import importlib.metadata
import os
import signal
import sys
from typing import Annotated

import typer

from roost.cli.exits import exit_codes_help
from roost.cli.options import PANELS
from roost.cli.runner import say, written
from roost.cli.version import version_line
from roost.service.environment import FAMILY, bare
from roost.service.process.early_signals import collect_garbage

VERBS = "roost.verbs"  # entry points: a verb's name, and the function that adds it to a Typer, with others of its family
START_HERE = """Start here:
  roost up --model smollm2-135m                        a cluster, until Ctrl-C
  roost generate smollm2-135m "Who are you?" --chat    in another terminal"""


def _show_version(is_asked: bool) -> None:
    if is_asked:
        print(version_line())
        raise typer.Exit


def _root(
    version: Annotated[
        bool, typer.Option("--version", metavar="", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Roost runs inference requests on the worker that already holds the model."""


def build_app(verb: str = "") -> typer.Typer:
    """The whole command tree, or as much of it as `verb` needs if that is installed: each family costs time to import."""
    app = typer.Typer(
        name="roost",
        no_args_is_help=True,
        pretty_exceptions_show_locals=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
        epilog=f"{START_HERE}\n\n{exit_codes_help()}",
    )
    app.callback()(_root)
    add_verbs(app, verb)
    return app


def add_verbs(app: typer.Typer, verb: str) -> None:
    """Those of everything installed here that names some. A family that cannot be loaded is told, and the others are there."""
    installed = importlib.metadata.entry_points(group=VERBS)
    families = {each.value: each for each in installed.select(name=verb) or sorted(installed, key=lambda each: each.value)}
    for value, family in families.items():
        try:
            register = family.load()
        except (ImportError, AttributeError) as error:
            say(f"roost: the verbs {family.name!r} ({value}) cannot be loaded: {error}")
        else:
            register(app)
    app.registered_commands.sort(key=lambda each: PANELS.index(each.rich_help_panel) if each.rich_help_panel in PANELS else len(PANELS))


def main() -> None:
    """Entry point of the `roost` command."""
    written(_run)


def _run() -> None:
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")  # text of a model must not end the command on a narrow terminal
    os.environ.update({name: bare(value) for name, value in os.environ.items() if name.startswith(FAMILY)})
    completed = os.environ.get("COMP_WORDS", "") if "_ROOST_COMPLETE" in os.environ else ""  # Tab in bash: the line is there
    app = build_app(*(completed.split() or sys.argv)[1:2])
    collect_garbage()
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # as `command` left it; from now on there may be something to tidy up
        signal.signal(signal.SIGINT, signal.default_int_handler)
    app()
