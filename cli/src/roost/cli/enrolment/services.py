"""Describe the service processes that `roost init` and `roost join` run, each with its TLS files. Starts nothing."""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from roost.cli.enrolment.hosts import bind_address
from roost.cli.enrolment.state import AUDIT_FILE, AUTHORITY_FILE, GOSSIP_KEYS_FILE, FirstMachineConfig, JoinedMachineConfig, WorkerFlags
from roost.cli.local.process_specs import GATEWAY_GRPC_OFFSET, METRICS_TOKEN_FILE, WILDCARDS, WORKER_MODULE, PortSpec, ProcessSpec, flags_of
from roost.cli.local.state_database import DATABASE_VARIABLE, remembered_database
from roost.cli.subcommands.credentials import TOKENS
from roost.cluster.errors import InvalidField
from roost.flow.schedulers import SCHEME
from roost.infra.process.addresses import join
from roost.infra.tls import TlsFiles
lazy from roost.gateway.settings import GatewaySettings  # needs the gateway extra
lazy from roost.infra.settings import BadSettings, command_line, parse_settings  # needs the worker extra
lazy from roost.worker.settings import WorkerSettings

NODE_KEY_FILE: Final = "node.key"  # a joined machine's only private key
WORKER_FOLDER: Final = "worker"  # the worker's --state-dir
_MANAGED_SETTINGS: Final = (
    "node_id", "advertise", "coordinator_host", "coordinator_port", "sidecar",
    "tls_certificate", "tls_key", "tls_authority", "trust_domain",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class _Machine:
    """A machine's name, addresses and certificate folder, used to build the TLS command-line flags of its services.

    `key_file` is set if all of its services use the same private key.
    """

    folder: Path
    name: str
    hosts: tuple[str, ...]
    key_file: str = ""

    def tls_flags(self, role: str) -> list[str]:
        files = tls_files(self.folder, role, self.key_file)
        return flags_of(tls_certificate=str(files.certificate), tls_key=str(files.key), tls_authority=str(files.authority))


def tls_files(folder: Path, role: str, key_file: str = "") -> TlsFiles:
    """Return the paths of a role's certificate, key and CA in a state folder. The key is ROLE.key unless `key_file` names another."""
    return TlsFiles(folder / f"{role}.pem", folder / (key_file or f"{role}.key"), folder / AUTHORITY_FILE)


def checked_worker_flags(words: Sequence[str]) -> WorkerFlags:
    """Validate flags that are passed through to the worker, before they are saved. Raises InvalidField, or exits on an unknown flag."""
    given = command_line(WorkerSettings, words, "roost worker")
    for name in set(given) & set(_MANAGED_SETTINGS):
        raise InvalidField(name.replace("_", "-"), "is set by `roost init` and `roost join`; omit it")
    try:
        parse_settings(WorkerSettings, given | {"tls_certificate": Path("worker.pem"), "tls_key": Path(NODE_KEY_FILE)})
    except BadSettings as error:
        raise InvalidField("worker flags", str(error)) from error
    return WorkerFlags(words=tuple(words), directory=str(Path.cwd()))


def enter_directory_of(flags: WorkerFlags) -> None:
    """Change to the directory in which the user originally ran the command, so that relative paths in saved worker flags still work."""
    if flags.words:
        with suppress(OSError):  # matters only for relative paths, which the worker then reports as missing
            os.chdir(flags.directory)


def local_host(config: FirstMachineConfig) -> str:
    """Return the host at which the machine that runs `roost init` reaches its own coordinator and gateway."""
    bound = bind_address(config.hosts)
    return WILDCARDS.get(bound, bound)


def first_machine_processes(folder: Path, config: FirstMachineConfig, database: str = "") -> list[ProcessSpec]:
    """Describe the processes of `roost init`: a coordinator, a gateway and, if configured, a gossip sidecar and a worker.

    `database` is by default the one that `folder` remembers.
    """
    machine = _Machine(folder, config.name, config.hosts)
    shared = flags_of(host=bind_address(config.hosts), tokens=str(folder / TOKENS), audit_log=str(folder / AUDIT_FILE))
    coordinator = [*shared, *flags_of(port=config.coordinator_port, models=config.models), *machine.tls_flags("coordinator")]
    coordinator += [*_tenants_flag(config, "COORDINATOR"), *flags_of(state_dir=str(folder)), *_metrics_flag(folder, "COORDINATOR")]
    cluster = join(local_host(config), config.coordinator_port)
    sidecar = join(config.hosts[0], config.sidecar_port) if config.has_sidecars else ""
    files, grpc_port = tls_files(folder, "gateway"), config.gateway_port + GATEWAY_GRPC_OFFSET
    gateway = [  # no --tls-authority: the gateway's clients authenticate with API keys
        *shared,
        *flags_of(http_port=config.gateway_port, port=grpc_port, cluster=f"{SCHEME}{cluster}/{sidecar}" if sidecar else cluster),
        *flags_of(tls_certificate=str(files.certificate), tls_key=str(files.key), cluster_authority=str(files.authority)),
        *_tenants_flag(config, "GATEWAY"),
        *_metrics_flag(folder, "GATEWAY"),
        *flags_of(state_dir=str(folder / "gateway")),
    ]
    gateway_ports = tuple(PortSpec(port, "--gateway-port") for port in (config.gateway_port, grpc_port))
    coordinator_ports = (PortSpec(config.coordinator_port, "--coordinator-port"),)
    environment = ((DATABASE_VARIABLE, database or remembered_database(folder)),)
    specs = [
        ProcessSpec("coordinator", "roost.coordinator", tuple(coordinator), coordinator_ports, environment),
        ProcessSpec("gateway", "roost.gateway", tuple(gateway), gateway_ports, drain_s=_drain_s(GatewaySettings, gateway, "gateway")),
    ]
    if config.has_sidecars:  # the first machine's sidecar is every other sidecar's seed, even without a worker beside it
        specs.append(_sidecar(machine, config.gossip_port, config.sidecar_port, flags_of(models=config.models)))
    if config.has_worker:
        own = [
            *flags_of(advertise=config.hosts[0], sidecar=sidecar, models=config.models),
            *_tenants_flag(config, "WORKER"),
            *config.worker_flags.words,
        ]
        specs.append(_worker(machine, local_host(config), config.coordinator_port, own))
    return specs


def _tenants_flag(config: FirstMachineConfig, service: str) -> list[str]:
    """Return the flag for the saved tenants file, unless the service's own environment variable names one."""
    return [] if os.environ.get(f"ROOST_{service}_TENANTS") else flags_of(tenants=config.tenants)


def _metrics_flag(folder: Path, service: str) -> list[str]:
    """Return the flag for Prometheus's token, unless the service's own environment variable names a file."""
    return [] if os.environ.get(f"ROOST_{service}_METRICS_TOKEN_FILE") else flags_of(metrics_token_file=str(folder / METRICS_TOKEN_FILE))


def joined_machine_processes(folder: Path, config: JoinedMachineConfig) -> list[ProcessSpec]:
    """Describe the processes of `roost join`: a worker and, if the cluster has them, a gossip sidecar."""
    hosts = (*config.hosts, config.detected_host)  # behind NAT, only the latter shows whether it must listen on IPv6 once it leaves
    machine, granted = _Machine(folder, config.name, hosts, NODE_KEY_FILE), config.grant.sidecar
    # The worker dials its sidecar at the advertised host, because a joined machine's certificates hold no loopback names.
    sidecar = "" if granted is None else join(config.hosts[0], granted.grpc_port)
    own = [*flags_of(advertise=(config.advertise or config.hosts)[0], sidecar=sidecar), *config.worker_flags.words]
    worker = _worker(machine, config.server_host, config.grant.coordinator_port, own)
    if granted is None:
        return [worker]
    return [_sidecar(machine, granted.gossip_port, granted.grpc_port, flags_of(seeds=",".join(granted.seeds))), worker]


def _worker(machine: _Machine, coordinator_host: str, coordinator_port: int, own: Sequence[str]) -> ProcessSpec:
    arguments = [
        *flags_of(node_id=machine.name, host=bind_address(machine.hosts)),
        *flags_of(coordinator_host=coordinator_host, coordinator_port=coordinator_port, state_dir=str(machine.folder / WORKER_FOLDER)),
        *machine.tls_flags("worker"),
        *_metrics_flag(machine.folder, "WORKER"),
        *own,
    ]
    return ProcessSpec("worker", WORKER_MODULE, tuple(arguments), (), drain_s=_drain_s(WorkerSettings, arguments, "worker"))


def _drain_s(kind: type[GatewaySettings | WorkerSettings], arguments: Sequence[str], service: str) -> float:
    """Return how long a service will wait for its requests, by its arguments and the environment."""
    try:
        settings = parse_settings(kind, command_line(kind, arguments, f"roost {service}"))
    except BadSettings:  # the service will say so, and not start
        return 0.0
    return getattr(settings, "finish_timeout_s", settings.drain_timeout_s)


def _sidecar(machine: _Machine, gossip_port: int, grpc_port: int, own: Sequence[str]) -> ProcessSpec:
    arguments = [
        *flags_of(node_id=machine.name, host=bind_address(machine.hosts), port=gossip_port, grpc_port=grpc_port),
        *flags_of(advertise=join(machine.hosts[0], gossip_port), key_file=str(machine.folder / GOSSIP_KEYS_FILE)),
        *machine.tls_flags("sidecar"),
        *_metrics_flag(machine.folder, "GOSSIP"),
        *own,
    ]
    ports = (PortSpec(gossip_port, "--gossip-port"), PortSpec(grpc_port, "--sidecar-port"))
    return ProcessSpec("sidecar", "roost.gossip", tuple(arguments), ports)
