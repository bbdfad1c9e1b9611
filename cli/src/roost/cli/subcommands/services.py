"""Subcommands that exec another program: coordinator, worker, gossip, gateway, prepare, simulate, experiment.

All arguments are passed through, including --help.
"""

import os
import sys
from typing import NoReturn

import typer

from roost.cli.extras import missing_extra
from roost.cli.runner import require_extras
from roost.infra.process.startup import python_module

PASS_THROUGH = {"ignore_unknown_options": True, "allow_extra_args": True, "allow_interspersed_args": False}
_SERVICES = ("roost.coordinator", "roost.gateway", "roost.gossip", "roost.worker")


def register(app: typer.Typer) -> None:
    for subcommand in (coordinator, worker, gossip, gateway, prepare, simulate, experiment):
        app.command(context_settings=PASS_THROUGH, add_help_option=False)(subcommand)


def coordinator(context: typer.Context) -> None:
    """Run a coordinator (the central scheduler). Options: roost coordinator --help."""
    exec_module("roost.coordinator", context.args)


def worker(context: typer.Context) -> None:
    """Run a worker. Options: roost worker --help."""
    exec_module("roost.worker", context.args)


def gossip(context: typer.Context) -> None:
    """Run a gossip sidecar next to a worker. Options: roost gossip --help."""
    exec_module("roost.gossip", context.args)


def gateway(context: typer.Context) -> None:
    """Run a gateway, a single endpoint for all clients. Options: roost gateway --help."""
    exec_module("roost.gateway", context.args)


def prepare(context: typer.Context) -> None:
    """Download or build model files ahead of the first request. Options: roost prepare --help."""
    exec_module("roost.worker", ["prepare", *context.args])


def simulate(context: typer.Context) -> None:
    """Simulate a cluster deterministically in virtual time. Needs the extra `sim`. Options: roost simulate --help."""
    exec_module("roost.cli.simulate", context.args)


def experiment(context: typer.Context) -> None:
    """Run experiments, simulated or on real processes, and write reports. Needs the extra `sim`. Options: roost experiment --help."""
    exec_module("roost.lab.experiments", context.args)


def exec_module(package: str, arguments: list[str]) -> NoReturn:
    """Replace this process with `python -m package`, or exit if its dependencies are missing."""
    # The extra `sim` adds only plots and statistics to the services, and its commands import those late.
    is_help = not {"-h", "--help"}.isdisjoint(arguments)
    if not is_help or any(map(missing_extra, _SERVICES)):
        require_extras(package)
    sys.stdout.flush()
    os.execv(sys.executable, python_module(package, *arguments))  # noqa: S606  # deliberately no shell
