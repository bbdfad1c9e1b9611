"""Command-line options shared by several subcommands."""

import math
from pathlib import Path
from typing import Annotated

import typer

from roost.flow.schedulers import DEFAULT_SIDECAR, DEFAULT_TARGET, LOCAL_CLUSTER

DEFAULT_TARGETS = [LOCAL_CLUSTER]
CLUSTER_PANEL = "Connection"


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


def _file(variable: str, text: str) -> object:
    """Build a file option that is named after its environment variable, such as --tls-key for ROOST_TLS_KEY."""
    name = variable.removeprefix("ROOST_").lower().replace("_", "-")
    return typer.Option(f"--{name}", metavar="FILE", envvar=variable, help=text, show_default=False, rich_help_panel=CLUSTER_PANEL)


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
    Path | None, _file("ROOST_TLS_AUTHORITY", "PEM file of the CA that signed the servers' certificates. Enables TLS.")
]
TlsCertificate = Annotated[Path | None, _file("ROOST_TLS_CERTIFICATE", "PEM file with your client certificate, for mutual TLS.")]
TlsKey = Annotated[Path | None, _file("ROOST_TLS_KEY", "PEM file with the client certificate's private key.")]
TokenFile = Annotated[Path | None, _file("ROOST_TOKEN_FILE", "File with your bearer token (see `roost token`). Requires TLS.")]
Watch = Annotated[bool, typer.Option("--watch", "-w", help="Show every change until Ctrl-C; with --json one object per line.")]
Interval = Annotated[float, typer.Option("--interval", metavar="S", callback=positive, help="Minimum seconds between updates.")]
Timeout = Annotated[float, typer.Option("--timeout", metavar="S", callback=positive, help="Seconds to wait for the response.")]
LongTimeout = Annotated[float, typer.Option("--timeout", metavar="S", callback=positive, help="Overall timeout in seconds.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object on stdout.")]
Priority = Annotated[int, typer.Option("--priority", metavar="P", help="Priority, 0-9; higher is served first.")]
RequestId = Annotated[str, typer.Option("--request-id", metavar="ID", help="ID to give the request.", show_default=False)]
