"""Run `roost init`: set up the cluster's CA and credentials once, then run the coordinator, the gateway and the enrolment server."""

import asyncio
import json
import os
import shlex
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, cast

from roost.cli.certificates import AUTHORITY, SECRET_MODE, CertificateSubject, make_authority, utc_text
from roost.cli.enrolment.background import READY_POLL_S, keep_renewed, wait_until_ready
from roost.cli.enrolment.hosts import bind_address, default_node_name
from roost.cli.enrolment.issuer import CertificateIssuer
from roost.cli.enrolment.join_token import new_join_token
from roost.cli.enrolment.messages import TRUST_DOMAIN
from roost.cli.enrolment.own_hosts import DETECTED, choose_hosts, watch_address
from roost.cli.enrolment.registry import NodeRegistry
from roost.cli.enrolment.removal import check_for_restore, write_new_gossip_key
from roost.cli.enrolment.server import EnrolmentServer, listening_socket
from roost.cli.enrolment.services import enter_directory_of, first_machine_processes, local_host, tls_files
from roost.cli.enrolment.state import AUTHORITY_FILE, GOSSIP_KEYS_FILE, LOG_FOLDER, FirstMachineConfig, StateFolder
from roost.cli.exits import ExitCode
from roost.cli.local.cluster import StartFailed, is_listening
from roost.cli.local.lifecycle import example_model
from roost.cli.local.process_specs import PortSpec, ProcessSpec
from roost.cli.local.processes import find_port_error
from roost.cli.local.state_database import remember_once_used
from roost.cli.local.supervisor import supervise
from roost.cli.output.devices import ready_lines
from roost.cli.runner import print_stderr
from roost.cli.subcommands.credentials import OPERATOR, TOKENS
from roost.client.client import RoostClient
from roost.cluster.errors import InvalidField
from roost.infra.auth.roles import Role
from roost.infra.auth.sign_in import prints_to_journal
from roost.infra.auth.tenants import read_tenants
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.files import replace_file
from roost.infra.process.addresses import join
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.server_tls import server_context
from roost.infra.telemetry.logs import configure

CLUSTER_FILE: Final = "cluster.json"
API_KEY_FILE: Final = "api.token"
ENVIRONMENT_FILE: Final = "operator.env"
FIRST_TOKEN_TTL_S: Final = 86400.0
CONSOLE_PORT: Final = "9180"  # the default of the gateway's --metrics-port


def saved_config(folder: StateFolder) -> FirstMachineConfig:
    """Read the settings that `roost init` saved. Raises InvalidField if it has never run from this folder."""
    config = folder.read(CLUSTER_FILE, FirstMachineConfig)
    if config is None:
        raise InvalidField("dir", f"{folder.path} holds no cluster; run this command on the first machine, with the --dir of `roost init`")
    return config


def merged_config(folder: StateFolder, defaults: Mapping[str, object], given: Mapping[str, object]) -> FirstMachineConfig:
    """Return the settings for `roost init`. Raises InvalidField.

    Command-line flags (`given`) take precedence over the settings saved by an earlier run, and those take precedence over `defaults`.
    """
    saved = folder.read(CLUSTER_FILE, FirstMachineConfig)
    with folder.registry() if saved else nullcontext(NodeRegistry()) as registry:
        own = choose_hosts(saved, cast("Sequence[str]", given.get("hosts", ())), registry)
    base = dict(saved) if saved else {**defaults, "name": default_node_name()}
    config = FirstMachineConfig.model_validate({**base, **given, "hosts": own.hosts, "address_origin": own.origin})
    CertificateSubject(Role.WORKER, config.name)
    if "worker_flags" in given and not config.has_worker:
        raise InvalidField("worker", "must be given with the worker's flags")
    if config.tenants:
        try:
            read_tenants(Path(config.tenants))
        except CannotStart as error:
            raise InvalidField("tenants", str(error)) from error
    for notice in own.notices:
        print_stderr(notice)
    return config


def create_join_line(folder: StateFolder, ttl_s: float) -> str:
    """Create a join token that is valid for `ttl_s` seconds, and return the `roost join` command that uses the token."""
    config, token, now = saved_config(folder), new_join_token(folder.pin()), time.time()
    with folder.registry() as registry:
        registry.add_token(token, now, ttl_s)
        folder.audit("join_token_created", token_id=token.id, expires=utc_text(now + ttl_s))
    return shlex.join(["roost", "join", join(config.hosts[0], config.port), token.text])


def set_up(folder: StateFolder, config: FirstMachineConfig) -> CertificateIssuer:
    """Prepare the state folder of `roost init`: create any missing CA and tokens, renew this machine's certificates and save `config`.

    Raises InvalidField or OSError.
    """
    path = folder.path
    if not (path / f"{AUTHORITY}.key").exists():
        if (path / AUTHORITY_FILE).exists():
            raise InvalidField("dir", f"{path} has a CA certificate without {AUTHORITY}.key; restore the key, or choose another --dir")
        make_authority(path, TRUST_DOMAIN)
    check_for_restore(folder)
    is_moved = config.address_origin == DETECTED and (path / CLUSTER_FILE).exists()  # DHCP may give it a joined machine's old address
    with folder.registry() as registry:
        for name, node in registry.nodes.items():
            for taken in {name} & {config.name} | set(node.hosts) & set(config.hosts[is_moved:]):
                raise InvalidField("host", f"{taken} belongs to the joined machine {name}; first run `roost nodes remove {name}`")
    if not (path / TOKENS).exists():
        api_key, console_token = new_token(), new_token()
        replace_file(path / API_KEY_FILE, f"{api_key}\n", SECRET_MODE)
        replace_file(path / f"{OPERATOR}.token", f"{console_token}\n", SECRET_MODE)
        lines = line_for(api_key, Role.CLIENT, "first"), line_for(console_token, Role.OPERATOR, OPERATOR)
        replace_file(path / TOKENS, "".join(f"{line}\n" for line in lines), SECRET_MODE)
    if config.has_sidecars and not (path / GOSSIP_KEYS_FILE).exists():
        write_new_gossip_key(folder)
    issuer = CertificateIssuer(folder, config)
    issuer.renew_own()
    replace_file(path / ENVIRONMENT_FILE, _operator_environment(folder, config), SECRET_MODE)
    folder.write(CLUSTER_FILE, config)
    return issuer


async def run_first_machine(folder: StateFolder, config: FirstMachineConfig, database: str) -> ExitCode:
    """Run the services of `roost init` until a signal stops them. The caller must have locked `folder`. Raises StartFailed.

    `database` is remembered once the coordinator uses it, so that a mistyped one does not replace the right one.
    """
    specs, host = first_machine_processes(folder.path, config, database), bind_address(config.hosts)
    enrolment = ProcessSpec("the enrolment server", "", (), (PortSpec(config.port, "--join-port"),))
    if problem := find_port_error(host, [enrolment, *specs]):
        raise StartFailed(problem)
    issuer = set_up(folder, config)
    configure("init", verbose=False, log_format="console", log_file=None)
    enter_directory_of(config.worker_flags)
    own = replace(tls_files(folder.path, "coordinator"), authority=None)  # joining machines have no client certificate yet
    server = EnrolmentServer(issuer, server_context(own, "http/1.1"))
    print(f"Starting {', '.join(spec.name for spec in specs)}; state and logs in {folder.path}", flush=True)
    database_checked = asyncio.Event()
    with listening_socket(host, config.port) as listener:
        return await supervise(
            specs,
            folder.path / LOG_FOLDER,
            partial(server.serve, listener),
            partial(keep_renewed, folder.path / f"{OPERATOR}.pem", issuer.renew_own),
            partial(watch_address, config),
            partial(_announce, folder, config, database_checked),
            partial(_remember_once_used, folder, config, database, database_checked),
        )


def _gateway_url(config: FirstMachineConfig) -> str:
    return f"https://{join(config.hosts[0], config.gateway_port)}"


def _operator_environment(folder: StateFolder, config: FirstMachineConfig) -> str:
    files = tls_files(folder.path, OPERATOR)
    values = {
        "ROOST_COORDINATOR": join(local_host(config), config.coordinator_port),
        "ROOST_TLS_AUTHORITY": files.authority,
        "ROOST_TLS_CERTIFICATE": files.certificate,
        "ROOST_TLS_KEY": files.key,
        "ROOST_CLUSTER_DIR": folder.path,
        "ROOST_URL": _gateway_url(config),
    }
    lines = [f"export {name}={shlex.quote(str(value))}\n" for name, value in values.items()]
    return "".join([*lines, f'export ROOST_API_KEY="$(cat {shlex.quote(str(folder.path / API_KEY_FILE))})"\n'])


async def _remember_once_used(folder: StateFolder, config: FirstMachineConfig, database: str, checked: asyncio.Event) -> None:
    async with RoostClient(join(local_host(config), config.coordinator_port), tls=tls_files(folder.path, OPERATOR)) as client:
        await remember_once_used(client, folder.path, database, checked)


async def _announce(folder: StateFolder, config: FirstMachineConfig, database_checked: asyncio.Event) -> None:
    """Wait until the services respond, then print how to join, call and operate the cluster."""
    host, worker = local_host(config), config.name if config.has_worker else ""
    state = await wait_until_ready(join(host, config.coordinator_port), tls_files(folder.path, OPERATOR), worker, folder.path / LOG_FOLDER)
    while not await is_listening(host, config.gateway_port):  # noqa: ASYNC110 - another process opens the port
        await asyncio.sleep(READY_POLL_S)
    await database_checked.wait()
    with folder.registry() as registry:
        is_new = not registry.tokens and not registry.nodes
    if is_new and not prints_to_journal():
        joining = f"Add a worker: run this on another machine within 24 h.\n  {create_join_line(folder, FIRST_TOKEN_TTL_S)}"
    else:
        joining = f"Add a worker: print a join line for another machine.\n  roost join-token create --dir {shlex.quote(str(folder.path))}"
    body = {"model": example_model(state), "messages": [{"role": "user", "content": "Who are you?"}], "max_tokens": 32}
    authority, key, environment = (shlex.quote(str(folder.path / name)) for name in (AUTHORITY_FILE, API_KEY_FILE, ENVIRONMENT_FILE))
    curl = f'curl --cacert {authority} -H "Authorization: Bearer $(cat {key})" {shlex.quote(f"{_gateway_url(config)}/v1/chat/completions")}'
    sdk = f'OPENAI_BASE_URL={shlex.quote(f"{_gateway_url(config)}/v1")} OPENAI_API_KEY="$(cat {key})"'
    print(
        joining,
        *(() if config.has_worker else ("To run a worker on this machine too, restart with: roost init --worker",)),
        f"Chat with a model:\n  {curl} -d {shlex.quote(json.dumps(body))}",
        f"Use OpenAI's Python SDK, which must trust this cluster's CA:\n  export SSL_CERT_FILE={authority} {sdk}",
        *_console_lines(folder, config),
        f"Operate the cluster:\n  source {environment} && roost state",
        *ready_lines(state),
        f"Ready. OpenAI API: {_gateway_url(config)}/v1",
        sep="\n",
        flush=True,
    )


def _console_lines(folder: StateFolder, config: FirstMachineConfig) -> list[str]:
    """Return the lines that say how to open the gateway's console, which serves only this machine."""
    port = os.environ.get("ROOST_GATEWAY_METRICS_PORT", CONSOLE_PORT)
    return [
        f"Open the console, and sign in with the token in {folder.path / OPERATOR}.token:",
        f"  http://127.0.0.1:{port}/console/",
        f"  From another machine, first run: ssh -L {port}:127.0.0.1:{port} {config.hosts[0]}",
    ]
