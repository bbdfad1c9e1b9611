"""Command-line options shared by several subcommands."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated

import typer

from roost.client.transport.targets import DEFAULT_SIDECAR, DEFAULT_TARGET, LOCAL_CLUSTER

DEFAULT_TARGETS = [LOCAL_CLUSTER]
CLUSTER_PANEL = "Connection"

START, USE, OPERATE, SERVE, STUDY = "Start", "Use a cluster", "Operate a cluster", "Run a single service", "Simulate and experiment"
PANELS = (START, USE, OPERATE, SERVE, STUDY)  # order of the subcommand groups in --help


def examples(*lines: str) -> str:
    """Format example commands as the epilog of a subcommand's --help."""
    return "Examples:\n" + "\n".join(f"$ {line}" for line in lines)


def finite(value: float | None) -> float | None:
    """Reject nan and inf, which Typer accepts as floats."""
    if value is not None and not math.isfinite(value):
        raise typer.BadParameter("must be a finite number")
    return value


def not_negative(value: float | None) -> float | None:
    if value is not None and not (math.isfinite(value) and value >= 0):
        raise typer.BadParameter("must be a finite number, 0 or more")
    return value


def positive(value: float | None) -> float | None:
    if value is not None and not (math.isfinite(value) and value > 0):
        raise typer.BadParameter("must be a finite number above 0")
    return value


Coordinators = Annotated[
    list[str],
    typer.Option(
        "--coordinator",
        "-c",
        metavar="HOST:PORT",
        envvar="ROOST_COORDINATOR",
        show_default=False,
        help=f"Address of a coordinator or sidecar. Repeatable; addresses are tried in order. Default: {DEFAULT_TARGET}, "
        f"falling back to {DEFAULT_SIDECAR}.",
        rich_help_panel=CLUSTER_PANEL,
    ),
]
TlsAuthority = Annotated[
    Path | None,
    typer.Option(
        "--tls-authority",
        metavar="FILE",
        envvar="ROOST_TLS_AUTHORITY",
        help="PEM file of the CA that signed the servers' certificates. Enables TLS.",
        show_default=False,
        rich_help_panel=CLUSTER_PANEL,
    ),
]
TlsCertificate = Annotated[
    Path | None,
    typer.Option(
        "--tls-certificate",
        metavar="FILE",
        envvar="ROOST_TLS_CERTIFICATE",
        help="PEM file with your client certificate, for mutual TLS.",
        show_default=False,
        rich_help_panel=CLUSTER_PANEL,
    ),
]
TlsKey = Annotated[
    Path | None,
    typer.Option(
        "--tls-key",
        metavar="FILE",
        envvar="ROOST_TLS_KEY",
        help="PEM file with the client certificate's private key.",
        show_default=False,
        rich_help_panel=CLUSTER_PANEL,
    ),
]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file",
        metavar="FILE",
        envvar="ROOST_TOKEN_FILE",
        help="File with your bearer token (see `roost token`). Requires TLS.",
        show_default=False,
        rich_help_panel=CLUSTER_PANEL,
    ),
]
Timeout = Annotated[float, typer.Option("--timeout", metavar="S", callback=positive, help="Seconds to wait for the response.")]
LongTimeout = Annotated[float, typer.Option("--timeout", metavar="S", callback=positive, help="Overall timeout in seconds.")]
AsJson = Annotated[bool, typer.Option("--json", metavar="", help="Print one JSON object on stdout.")]
Priority = Annotated[int, typer.Option("--priority", metavar="P", help="Priority, 0-9; higher is served first.")]
RequestId = Annotated[str, typer.Option("--request-id", metavar="ID", help="ID to give the request.", show_default=False)]
