"""`roost certs` and `roost token`: create TLS certificates and bearer tokens."""

import json
import os
from pathlib import Path
from typing import Annotated, Final

import typer

from roost.cli.certificates import AUTHORITY, SECRET_MODE, CertificateSubject, make_authority, revoke, sign
from roost.cli.options import examples
from roost.cli.runner import print_secret, print_stderr, run
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField
from roost.cluster.names import check_worker_name
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.files import open_file, write_file
lazy from roost.cli.enrolment.state import StateFolder  # needs the extras of `roost init`

LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
SERVER_ROLES: Final = (Role.WORKER, Role.SIDECAR, Role.COORDINATOR, Role.GATEWAY)
OPERATOR: Final = "operator"
TOKENS: Final = "tokens"  # file of token hashes, for --tokens
INITIAL_HOLDERS: Final = (CertificateSubject(Role.OPERATOR, OPERATOR), CertificateSubject(Role.CLIENT, "client"))
MAX_DAYS: Final = 825  # longest validity that common TLS libraries accept

Folder = Annotated[Path, typer.Argument(metavar="FOLDER", help="Folder for the CA and its certificates.", show_default=False)]
TrustDomain = Annotated[str, typer.Option("--trust-domain", metavar="NAME", help="SPIFFE trust domain; must match the services' setting.")]
Hosts = Annotated[
    list[str] | None,
    typer.Option("--host", metavar="HOST", help="DNS name or IP address of the server; repeatable.", show_default=False),
]
Days = Annotated[int, typer.Option("--days", min=1, max=MAX_DAYS, metavar="N", help="Validity in days.")]
RoleName = Annotated[Role, typer.Argument(metavar="ROLE", help=f"One of {', '.join(role.value for role in Role)}.", show_default=False)]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the user or service; for a worker, its --node-id.", show_default=False)]


def register(app: typer.Typer) -> None:
    certs = typer.Typer(no_args_is_help=True, help="Create a cluster CA and sign and revoke certificates that carry a role and a name.")
    certs.command(name="init", epilog=examples("roost certs init certs --host gpu-1"))(init)
    certs.command(name="add", epilog=examples("roost certs add certs worker worker-1 --host gpu-1"))(add)
    certs.command(name="revoke", epilog=examples("roost certs revoke certs operator ada"))(revoke_certificates)
    app.add_typer(certs, name="certs")
    app.command(epilog=examples("roost token operator ada --file tokens > ada.token"))(token)


def init(folder: Folder, *, trust_domain: TrustDomain = "roost", host: Hosts = None, days: Days = 90) -> None:
    """Create a CA, certificates for a coordinator, an operator and a client, and an operator token for the console."""

    async def main() -> None:
        coordinator = CertificateSubject(Role.COORDINATOR, "coordinator", (*LOCAL_HOSTS, *(host or ())))
        make_authority(folder, trust_domain)
        for holder in (coordinator, *INITIAL_HOLDERS):
            sign(folder, trust_domain, holder, days=days)
        secret = new_token()
        write_file(folder / TOKENS, f"{line_for(secret, Role.OPERATOR, OPERATOR)}\n", SECRET_MODE)
        write_file(folder / f"{OPERATOR}.token", f"{secret}\n", SECRET_MODE)
        print_stderr(f"Console token: {folder / OPERATOR}.token. Start coordinators, sidecars and gateways with --tokens {folder / TOKENS}")
        print_stderr(f"Keep {folder / AUTHORITY}.key secret: it can sign any identity in {trust_domain}.")
        print_stderr("Each worker needs its own certificate; see roost certs add --help")
        print(folder / f"{AUTHORITY}.pem")

    run(main)


def add(folder: Folder, role: RoleName, name: Name, *, trust_domain: TrustDomain = "roost", host: Hosts = None, days: Days = 90) -> None:
    """Sign or renew a certificate. Running services reload it without a restart."""

    async def main() -> None:
        hosts = (*LOCAL_HOSTS, *(host or ())) if role in SERVER_ROLES else tuple(host or ())
        print(sign(folder, trust_domain, CertificateSubject(role, name, hosts), days=days))

    run(main)


def revoke_certificates(folder: Folder, role: RoleName, name: Name) -> None:
    """Revoke every certificate that a role and name has so far. Services close its connections within seconds."""

    async def main() -> None:
        holder = CertificateSubject(role, name)
        is_cluster = (folder / "cluster.json").exists()
        if is_cluster and role in (Role.WORKER, Role.SIDECAR) and _has_joined(folder, name):
            raise InvalidField("name", f"{name} has joined the cluster, and would get a new certificate; run `roost nodes remove {name}`")
        file = revoke(folder, [holder])
        if not (folder / f"{holder.file}.pem").exists():
            print_stderr(f"warning: {folder} has no {holder.file}.pem; check that the role and name are spelt as in `roost certs add`")
        print(f"Revoked the certificates of {role.value} {name}.")
        if not is_cluster:
            print(f"Copy {file} to every service that has its own copy of {AUTHORITY}.pem, into the same folder.")

    run(main)


def _has_joined(folder: Path, name: str) -> bool:
    with StateFolder(folder).registry() as registry:
        return name in registry.nodes


def token(
    role: RoleName,
    name: Name,
    *,
    file: Annotated[Path, typer.Option("--file", metavar="FILE", help="The servers' --tokens file, for the hash.", show_default=False)],
    tenant: Annotated[str, typer.Option("--tenant", metavar="TENANT", help="Tenant that owns its requests; see --tenants.")] = "",
) -> None:
    """Print a new token once and append its hash to the tokens file. Servers reload the file within 1 s."""

    async def main() -> None:
        if not name.isprintable() or len(name.split()) != 1 or "#" in name:
            raise InvalidField("name", f"must be one word without # (got {name[:80]!r})")
        if tenant:
            check_worker_name(tenant, "tenant")
        secret = new_token()
        try:
            _append_line(file, line_for(secret, role, name, tenant))
        except OSError as error:
            raise InvalidField("file", f"{file} cannot be written: {error.strerror}") from error
        print_secret(secret)

    run(main)


def _append_line(path: Path, line: str) -> None:
    """Append a line in the file's own encoding and byte order, after any unfinished last line."""
    with os.fdopen(open_file(path, os.O_RDWR | os.O_APPEND, SECRET_MODE), "r+b") as file:
        content = file.read()
        encoding = json.detect_encoding(content).removesuffix("-sig")
        if encoding in {"utf-16", "utf-32"}:  # these codecs would write another byte-order mark
            encoding += "-le" if content.startswith(b"\xff") else "-be"
        last_line = decoded(content, "replace").rpartition("\n")[2]
        file.write((f"\n{line}\n" if last_line else f"{line}\n").encode(encoding))
