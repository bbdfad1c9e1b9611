"""Container health check: query a gRPC server's health and report it as the exit code.

`python -m roost.service.healthcheck HOST:PORT [--service NAME] [--tls-authority FILE]` exits 0 if the server (or the named service) is
serving, 1 if it is not or does not respond, and 2 for invalid arguments. It reads the same TLS environment variables as clients, so an
image's built-in check also works with TLS.
"""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from roost.infra.environment import strip_quotes
from roost.infra.health_call import check_health
from roost.infra.tls import TlsFiles

TLS_FILES = {
    "authority": "PEM file of the CA that signed the server's certificate; turns TLS on",
    "certificate": "PEM file with a client certificate, if the server requires one",
    "key": "PEM file with the client certificate's key",
}
DEADLINE_S = 20.0  # a healthy server responds in milliseconds, but may take seconds on an overloaded machine


def main(arguments: Sequence[str] | None = None, environment: Mapping[str, str] = os.environ) -> int:
    """Run the check, print one line for the container engine's health log, and return the exit code."""
    target, service, tls = _parse_args(arguments, environment)
    health = check_health(target, service=service, tls=tls, deadline_s=DEADLINE_S)
    sys.stdout.write(f"{target} {health.status}\n")
    return 0 if health.is_serving else 1


def _parse_args(args: Sequence[str] | None, environment: Mapping[str, str]) -> tuple[str, str, TlsFiles | None]:
    """Parse the arguments into target, service and TLS files. Exits 2 if they are invalid."""
    parser = argparse.ArgumentParser(prog="python -m roost.service.healthcheck", description="Exit 0 if a gRPC server is serving.")
    parser.add_argument("target", metavar="HOST:PORT")
    parser.add_argument("--service", default="", help="fully qualified service name; default: the whole server")
    for name, help_text in TLS_FILES.items():
        variable = f"ROOST_TLS_{name.upper()}"
        given = strip_quotes(environment.get(variable, ""))
        parser.add_argument(f"--tls-{name}", type=Path, default=Path(given) if given else None, help=f"{help_text} ({variable})")
    options = parser.parse_args(args)
    authority: Path | None = options.tls_authority
    return options.target, options.service, None if authority is None else TlsFiles(options.tls_certificate, options.tls_key, authority)


if __name__ == "__main__":
    sys.exit(main())
