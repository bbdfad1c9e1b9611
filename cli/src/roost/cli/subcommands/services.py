"""The verbs that become a service: coordinator, worker, gossip, gateway, prepare, simulate, experiment.

They hand everything on, --help included.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn

import typer

from roost.cli.exits import ExitCode
from roost.cli.extras import advice, missing_extra
from roost.cli.options import SERVE, STUDY
from roost.cli.runner import say
from roost.service.process.startup import python_module

PASS_ALL = {"ignore_unknown_options": True, "allow_extra_args": True, "allow_interspersed_args": False}


def register(app: typer.Typer) -> None:
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(coordinator)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(worker)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(gossip)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(gateway)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(prepare)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=SERVE)(pull)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=STUDY)(simulate)
    app.command(context_settings=PASS_ALL, add_help_option=False, rich_help_panel=STUDY)(experiment)


def coordinator(context: typer.Context) -> None:
    """Run a coordinator here. Its own options: roost coordinator --help."""
    become("roost.coordinator", context.args)


def worker(context: typer.Context) -> None:
    """Run a worker here. Its own options: roost worker --help."""
    become("roost.worker", context.args)


def gossip(context: typer.Context) -> None:
    """Run a gossip sidecar here, beside a worker. Its own options: roost gossip --help."""
    become("roost.gossip", context.args)


def gateway(context: typer.Context) -> None:
    """Run a gateway here, the one address for every client. Its own options: roost gateway --help."""
    become("roost.gateway", context.args)


def prepare(context: typer.Context) -> None:
    """Fetch or build the files of models before they are asked for. Its own options: roost prepare --help."""
    become("roost.worker", ["prepare", *context.args])


def pull(context: typer.Context) -> None:
    """Fetch a model's file, by its catalogue name or as hf:ORG/REPO. As roost prepare, whose options it has."""
    become("roost.worker", ["prepare", *context.args])


def simulate(context: typer.Context) -> None:
    """Run a whole cluster in virtual time, from a seed. Its own options: roost simulate --help."""
    become("roost.cli.simulate", context.args)


def experiment(context: typer.Context) -> None:
    """Compare the planes, simulated or on real processes, and write a report. Its own options: roost experiment --help."""
    become("roost.lab.experiments", context.args)


def become(package: str, arguments: list[str]) -> NoReturn:
    """Replaces this process by `python -m package`."""
    extra = missing_extra(package)
    if extra is not None:
        say(advice({extra}))
        raise typer.Exit(ExitCode.FAILED)
    sys.stdout.flush()
    os.execv(sys.executable, python_module(package, *arguments))  # noqa: S606 - no shell is wanted
