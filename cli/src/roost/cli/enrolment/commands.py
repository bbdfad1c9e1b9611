"""`roost init` and `roost join`: run one TLS cluster on several machines.

The modules that do the work need the services' dependencies, so each subcommand imports them after checking the installed extras.
"""

import asyncio
import getpass
import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Final, NoReturn

import typer

from roost.cli.enrolment import member_commands
from roost.cli.enrolment.arguments import CLUSTER_DIR, ClusterDir, absolute_folder, duration_s, state_folder
from roost.cli.enrolment.errors import EnrolmentRejected, EnrolmentUnreachable, NotAMember
from roost.cli.enrolment.hosts import canonical_host, default_node_name
from roost.cli.enrolment.join_token import JOIN_PREFIX, parse_join_token
from roost.cli.enrolment.systemd import systemd_unit
from roost.cli.exits import ExitCode
from roost.cli.local.state_database import (
    DATABASE_VARIABLE,
    LOCATION_FILE,
    SQLITE_FILE,
    choose_database,
    remember_database,
    remembered_database,
)
from roost.cli.options import examples
from roost.cli.runner import print_stderr, require_extras, run, show_error
from roost.cluster.errors import InvalidField
from roost.infra.process.startup import python_module
lazy from roost.cli.enrolment import first_machine, joined_machine
lazy from roost.cli.enrolment.client import EnrolmentClient
lazy from roost.cli.enrolment.joined_machine import NODE_FILE, enrol, host_and_port, renew
lazy from roost.cli.enrolment.services import checked_worker_flags
lazy from roost.cli.enrolment.state import JoinedMachineConfig, StateFolder, WorkerFlags

JOIN_PORT: Final = 9443
TOKEN_VARIABLE: Final = "ROOST_JOIN_TOKEN"  # noqa: S105 - a variable's name
NODE_DIR: Final = Path("~/.local/state/roost/node")
MIN_LIFETIME_S: Final = 10
INIT_DEFAULTS: Final = {
    "port": JOIN_PORT,
    "coordinator_port": 9000,
    "gateway_port": 8080,
    "gossip_port": 7946,
    "sidecar_port": 7846,
    "certificate_lifetime_s": 86400,
}
_WITH_WORKER_FLAGS: Final = {"ignore_unknown_options": True}

NodeId = Annotated[
    str | None, typer.Option("--node-id", metavar="NAME", help="This machine's name. Default: its host name.", show_default=False)
]
NoStart = Annotated[bool, typer.Option("--no-start", help="Save the certificates and settings, then exit.")]
PrintUnit = Annotated[bool, typer.Option("--print-unit", help="Print a systemd unit for this user and folder, then exit.")]


def register(app: typer.Typer) -> None:
    init_examples = examples("roost init", "roost init --host gpu-0.example.com --sidecars", "roost init --worker --memory 8GB")
    join_examples = examples("roost join ADDRESS TOKEN", "roost join ADDRESS TOKEN --advertise gpu-1 --models models.toml", "roost join")
    saved = "\n\nFlags are saved, and apply to later runs until you give them again."
    app.command(context_settings=_WITH_WORKER_FLAGS, epilog=init_examples + saved)(init)
    app.command(context_settings=_WITH_WORKER_FLAGS, epilog=join_examples + saved)(join)
    member_commands.register(app)


def _port(flag: str, text: str, setting: str, highest: int = 65535) -> object:
    text = f"{text} Default: {INIT_DEFAULTS[setting]}."
    return typer.Option(flag, metavar="PORT", min=1, max=highest, help=text, show_default=False, rich_help_panel="Ports")


def init(
    words: Annotated[
        list[str] | None, typer.Argument(metavar="[WORKER FLAGS]", help="With --worker: flags of `roost worker`.", show_default=False)
    ] = None,
    *,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="ADDRESS",
            help="Name or address at which other machines reach this one; repeatable. Default: detected.",
            show_default=False,
        ),
    ] = None,
    folder: ClusterDir = CLUSTER_DIR,
    worker: Annotated[
        bool | None, typer.Option("--worker/--no-worker", help="Run a worker on this machine too.", show_default=False)
    ] = None,
    sidecars: Annotated[
        bool | None,
        typer.Option(
            "--sidecars/--no-sidecars",
            help="Run a gossip sidecar on every machine, so that scheduling continues while the coordinator is down.",
            show_default=False,
        ),
    ] = None,
    models: Annotated[
        Path | None,
        typer.Option(
            "--models",
            metavar="PATH",
            exists=True,
            help="Catalogue (models.toml) or GGUF files for this machine's services. Other machines pass their own to `roost join`.",
        ),
    ] = None,
    tenants: Annotated[
        Path | None,
        typer.Option(
            "--tenants",
            metavar="FILE",
            exists=True,
            dir_okay=False,
            envvar=["ROOST_GATEWAY_TENANTS", "ROOST_COORDINATOR_TENANTS"],
            help="File of per-tenant limits for this machine's services, reloaded when it changes.",
        ),
    ] = None,
    database: Annotated[
        str,
        typer.Option(
            "--database",
            metavar="URL",
            help=f"postgresql://USER:PASSWORD@HOST/NAME, or a SQLite file; also read from {DATABASE_VARIABLE}. "
            "Default: the last one used, at first roost.db in the state folder.",
            show_default=False,
        ),
    ] = "",
    node_id: NodeId = None,
    certificate_lifetime: Annotated[
        str | None,
        typer.Option(
            "--certificate-lifetime",
            metavar="TIME",
            help="Validity of certificates, such as 12h or 7d. They are renewed after a third of it. Default: 24h.",
            show_default=False,
        ),
    ] = None,
    no_start: NoStart = False,
    print_unit: PrintUnit = False,
    join_port: Annotated[int | None, _port("--join-port", "HTTPS port for joining and certificate renewal.", "port")] = None,
    coordinator_port: Annotated[int | None, _port("--coordinator-port", "gRPC port of the coordinator.", "coordinator_port")] = None,
    gateway_port: Annotated[
        int | None, _port("--gateway-port", "HTTPS port of the OpenAI API; gRPC uses PORT + 1000.", "gateway_port", 64535)
    ] = None,
    gossip_port: Annotated[int | None, _port("--gossip-port", "UDP and TCP gossip port of every sidecar.", "gossip_port")] = None,
    sidecar_port: Annotated[int | None, _port("--sidecar-port", "gRPC port of every sidecar.", "sidecar_port")] = None,
) -> None:
    """Start a TLS cluster's coordinator and gateway on this machine, and print the line that joins other machines."""
    if print_unit:
        run(partial(_print_init_unit, folder, tenants and tenants.absolute(), database))
    if "://" in database and not no_start:
        _hide_database(database)
    wanted = {"roost.worker": bool(worker or words), "roost.gossip": bool(sidecars)}
    require_extras("roost.coordinator", "roost.gateway", *filter(wanted.get, wanted))

    async def main() -> ExitCode:
        given = {
            "name": node_id,
            "hosts": host or None,
            "has_worker": worker,
            "has_sidecars": sidecars,
            "models": models and str(models.absolute()),
            "tenants": tenants and str(tenants.absolute()),
            "worker_flags": _worker_flags(words or ()),
            "certificate_lifetime_s": duration_s(certificate_lifetime, "certificate-lifetime", MIN_LIFETIME_S)
            if certificate_lifetime
            else None,
            "port": join_port,
            "coordinator_port": coordinator_port,
            "gateway_port": gateway_port,
            "gossip_port": gossip_port,
            "sidecar_port": sidecar_port,
        }
        state = state_folder(folder)
        with state.exclusive():
            config = first_machine.merged_config(state, INIT_DEFAULTS, {key: value for key, value in given.items() if value is not None})
            location = choose_database(state.path, database)
            os.environ.pop(DATABASE_VARIABLE, None)  # the worker and its model servers must not inherit a password
            if no_start:
                first_machine.set_up(state, config)
                remember_database(state.path, location)
                print(f"The cluster is set up in {state.path}. Start it with `roost init`; get a join line with `roost join-token create`.")
                return ExitCode.OK
            return await first_machine.run_first_machine(state, config, location)

    run(main)


def stored_database(folder: Path | None = None) -> tuple[str, Path] | None:
    """Return the database that a state folder remembers, and the folder, by default that of `roost init`. Raises InvalidField.

    Return None if the folder has no database. The folders of `roost up` and `roost serve` work too.
    """
    path = absolute_folder(folder or Path(os.environ.get("ROOST_CLUSTER_DIR") or CLUSTER_DIR))
    is_state_folder = any(os.path.lexists(path / name) for name in ("cluster.json", LOCATION_FILE, SQLITE_FILE))
    return (remembered_database(path), path) if is_state_folder else None


def _hide_database(url: str) -> NoReturn:
    """Replace this process with one that has the URL in its environment, so that a password does not stay in the process list."""
    words = [word.replace(url, "") if word in (url, f"--database={url}") else word for word in sys.argv[1:]]
    os.execve(sys.executable, python_module("roost.cli", *words), os.environ | {DATABASE_VARIABLE: url})  # noqa: S606 - no shell


async def _print_init_unit(folder: Path, tenants: Path | None, database: str) -> None:
    if database or os.environ.get(DATABASE_VARIABLE):  # the unit does not name it
        remember_database(absolute_folder(folder), choose_database(absolute_folder(folder), database))
        print_stderr(f"The database is remembered in {absolute_folder(folder)}, not in the unit.")
    _print_unit("init", folder, *(() if tenants is None else ("--tenants", str(tenants))))


def join(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ADDRESS TOKEN] [WORKER FLAGS]",
            help=f"ADDRESS and TOKEN from the join line; omit both to restart, or TOKEN if the first machine has moved. "
            f"TOKEN may be - for stdin, or come from {TOKEN_VARIABLE}. Any flags of `roost worker` may follow.",
            show_default=False,
        ),
    ] = None,
    *,
    advertise: Annotated[
        list[str] | None,
        typer.Option(
            "--advertise",
            metavar="HOST[:PORT]",
            help="Where the cluster reaches this worker; further ones are added to its certificate. "
            "Default: the local address that routes to ADDRESS.",
            show_default=False,
        ),
    ] = None,
    node_id: NodeId = None,
    folder: Annotated[
        Path, typer.Option("--dir", metavar="DIR", envvar="ROOST_NODE_DIR", help="This machine's state folder, which holds its key.")
    ] = NODE_DIR,
    no_start: NoStart = False,
    print_unit: PrintUnit = False,
) -> None:
    """Join this machine to the cluster of `roost init`, and run a worker with a certificate that renews itself."""
    if print_unit:
        _print_unit("join", folder)
        return
    require_extras("roost.worker")
    words = words or []
    credentials = list(takewhile(lambda word: word == "-" or not word.startswith("-"), words[:2]))
    token_variable = os.environ.pop(TOKEN_VARIABLE, "")  # the worker and its model servers must not inherit the token

    async def main() -> ExitCode:
        if any(word.startswith(JOIN_PREFIX) for word in (*credentials[:1], *words[len(credentials) :])):
            raise InvalidField("token", "must follow ADDRESS, before the worker's flags: roost join ADDRESS TOKEN [FLAGS]")
        flags, state = _worker_flags(words[len(credentials) :]), state_folder(folder)
        with state.exclusive():
            saved = state.read(joined_machine.NODE_FILE, JoinedMachineConfig)
            if credentials:
                asyncio.get_running_loop().remove_signal_handler(signal.SIGINT)  # Ctrl-C must interrupt the blocking reads
                config = _enrol(state, saved, [*credentials, token_variable][:2], node_id, advertise, flags)
            else:
                config = _with_new_flags(state, saved, node_id, advertise, flags)
            if no_start:
                return ExitCode.OK
            if credentials:  # replace this process, so that the token does not stay in the process list
                sys.stdout.flush()
                os.execv(sys.executable, python_module("roost.cli", "join", "--dir", str(state.path)))  # noqa: S606 - no shell
            return await joined_machine.run_joined_machine(state, config)

    async def main_with_exit_codes() -> ExitCode:
        try:
            return await main()
        except (EnrolmentUnreachable, NotAMember) as error:
            show_error(error, as_json=False)
            return ExitCode.USAGE if isinstance(error, NotAMember) else ExitCode.UNREACHABLE  # systemd does not restart after USAGE

    run(main_with_exit_codes)


def _worker_flags(words: Sequence[str]) -> WorkerFlags | None:
    return checked_worker_flags(words) if words else None


def _enrol(
    state: StateFolder,
    saved: JoinedMachineConfig | None,
    credentials: Sequence[str],
    node_id: str | None,
    advertise: Sequence[str] | None,
    flags: WorkerFlags | None,
) -> JoinedMachineConfig:
    """Join this machine to a cluster with the address and token in `credentials`. Options that are None keep their saved values."""
    address, text = credentials
    if not text and saved is None:
        raise InvalidField("token", f"is missing; give it after ADDRESS, in {TOKEN_VARIABLE}, or as - to read it from stdin")
    token = parse_join_token(sys.stdin.readline() if text == "-" else text) if text else None
    host, port = host_and_port(address, "address")
    server = EnrolmentClient(canonical_host(host, "address"), port or JOIN_PORT)
    if token is None:  # the same cluster at another address, which its CA proves
        moved = _with_new_flags(state, saved, node_id, advertise, flags).model_copy(
            update={"server_host": server.host, "server_port": server.port}
        )
        config = renew(state, moved, is_starting=True)
        print(f"The cluster is now at {server}. From now on, `roost join` needs no ADDRESS.")
        return config
    name, hosts, kept_flags = (saved.name, saved.advertise, saved.worker_flags) if saved else (default_node_name(), (), WorkerFlags())
    try:
        config = enrol(state, server, token, node_id or name, advertise or hosts, flags or kept_flags)
    except EnrolmentRejected:
        if saved is not None:
            print_stderr(f"This machine has joined before, as {saved.name}. To restart its worker, run `roost join` without ADDRESS TOKEN.")
        raise
    print(f"Joined the cluster at {server} as {config.name}. From now on, `roost join` needs no ADDRESS or TOKEN.")
    return config


def _with_new_flags(
    state: StateFolder, saved: JoinedMachineConfig | None, node_id: str | None, advertise: Sequence[str] | None, flags: WorkerFlags | None
) -> JoinedMachineConfig:
    """Return the settings saved by an earlier `roost join`, updated with any new worker flags."""
    if saved is None:
        raise InvalidField("address", f"this machine has not joined a cluster from {state.path}; run the line that `roost init` printed")
    if (node_id or saved.name) != saved.name or tuple(advertise or saved.advertise) != saved.advertise:
        raise InvalidField("address", "a new --node-id or --advertise needs a new certificate; give ADDRESS and TOKEN too")
    config = saved.model_copy(update={"worker_flags": flags or saved.worker_flags})
    state.write(NODE_FILE, config)
    return config


def _print_unit(subcommand: str, folder: Path, *flags: str) -> None:
    print(systemd_unit(subcommand, python_module("roost.cli"), str(absolute_folder(folder)), getpass.getuser(), flags, os.environ), end="")
