"""Run the enrolment server of `roost init` alone, for docker-compose.init.yml, whose other services have containers of their own.

It signs with the CA that deploy/docker/certificates.sh keeps in ROOST_CLUSTER_DIR, lists the joined workers for Prometheus, and hands
the list of revoked certificates to the other containers.
"""

import asyncio
import json
import os
import signal
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import typer

from roost.cli.certificates import read_revocations
from roost.cli.enrolment.commands import INIT_DEFAULTS, JOIN_PORT
from roost.cli.enrolment.first_machine import CLUSTER_FILE
from roost.cli.enrolment.hosts import canonical_host, is_local_only
from roost.cli.enrolment.issuer import CertificateIssuer
from roost.cli.enrolment.removal import check_for_restore
from roost.cli.enrolment.server import EnrolmentServer, listening_socket
from roost.cli.enrolment.services import tls_files
from roost.cli.enrolment.state import AUTHORITY_FILE, FirstMachineConfig, StateFolder
from roost.cli.runner import handle_signals, run
from roost.cluster.errors import InvalidField
from roost.cluster.reach import NO_ADDRESS
from roost.infra.auth.revocations import cutoffs_text, revocations_file
from roost.infra.files import SHARED, replace_file
from roost.infra.process.addresses import join
from roost.infra.rpc.server_tls import server_context
from roost.infra.telemetry.exposition import WORKERS_PATH

SERVICES: Final = ("coordinator", "gateway", "worker-1", "worker-2", "worker-3", "sidecar-1", "sidecar-2", "sidecar-3")
TARGETS_FILE: Final = Path("/var/lib/roost/state/joined.json")
GATEWAY_METRICS: Final = "gateway:9180"
POLL_S: Final = 1.0


def config_of(environment: Mapping[str, str]) -> FirstMachineConfig:
    """Describe this machine as the others reach it: by its host's address and its published ports. Raises InvalidField."""
    host = canonical_host(environment["ROOST_ADVERTISE_HOST"], "ROOST_ADVERTISE_HOST")
    if is_local_only(host):
        raise InvalidField("ROOST_ADVERTISE_HOST", f"must be an address at which other machines reach this one (got {host})")
    ports = {"port": environment["ROOST_JOIN_PORT"], "coordinator_port": environment["ROOST_PORT"]}
    return FirstMachineConfig.model_validate({**INIT_DEFAULTS, **ports, "name": "coordinator", "hosts": (host,), "services": SERVICES})


def _target(name: str, host: str, metrics_port: int) -> dict[str, object]:
    if host == NO_ADDRESS:
        return {"targets": [GATEWAY_METRICS], "labels": {"instance": name, "__metrics_path__": f"{WORKERS_PATH}{name}"}}
    return {"targets": [join(host, metrics_port)], "labels": {"instance": name}}


async def _list_targets(folder: StateFolder, metrics_port: int) -> None:
    """Keep the joined workers in TARGETS_FILE. `roost nodes remove` runs in another process, so this polls."""
    written = None
    while True:
        with folder.registry() as registry:
            targets = [_target(name, node.hosts[0], metrics_port) for name, node in registry.nodes.items()]
        if targets != written:
            replace_file(TARGETS_FILE, json.dumps(targets), SHARED)
            written = targets
        await asyncio.sleep(POLL_S)


async def _hand_over_revocations(folder: StateFolder) -> None:
    """Keep the list of revoked certificates beside each copy of the CA's certificate. Those are in the volumes next to `folder`."""
    source = revocations_file(folder.path / AUTHORITY_FILE)
    written: dict[str, int] = {}
    while True:
        if (revoked := read_revocations(source)) != written:
            for authority in folder.path.parent.glob(f"*/{AUTHORITY_FILE}"):
                if authority.parent != folder.path:
                    replace_file(revocations_file(authority), cutoffs_text(revoked), SHARED)
            written = revoked
        await asyncio.sleep(POLL_S)


async def _serve() -> None:
    folder = StateFolder(Path(os.environ["ROOST_CLUSTER_DIR"]))
    config = config_of(os.environ)
    folder.write(CLUSTER_FILE, config)
    check_for_restore(folder)
    own = replace(tls_files(folder.path, "coordinator"), authority=None)  # joining machines have no client certificate yet
    server = EnrolmentServer(CertificateIssuer(folder, config), server_context(own, "http/1.1"))
    stop = asyncio.Event()
    with listening_socket("0.0.0.0", JOIN_PORT) as listener, handle_signals(stop.set, signal.SIGTERM):  # noqa: S104 - it checks tokens
        print(f"Machines can join at {join(config.hosts[0], config.port)}, with a token from `roost join-token create`.", flush=True)
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(server.serve(listener))
            listing = tasks.create_task(_list_targets(folder, int(os.environ["ROOST_JOIN_METRICS_PORT"])))
            handing = tasks.create_task(_hand_over_revocations(folder))
            await stop.wait()
            handing.cancel()
            serving.cancel()
            listing.cancel()


if __name__ == "__main__":
    typer.run(lambda: run(_serve))
