"""Describe a local cluster's processes, ports and arguments, without starting anything."""

import enum
import os
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from roost.cli.local.state_database import DATABASE_VARIABLE, choose_database
from roost.cluster.errors import InvalidField
from roost.flow.schedulers import SCHEME
from roost.infra.process.addresses import is_loopback_host, join
from roost.infra.process.deployment import LOCAL_CLUSTER_VARIABLE
from roost.infra.process.memory_limit import SHARED_MEMORY, model_memory_bytes

METRICS_TOKEN_FILE = "metrics.token"  # noqa: S105  # in the state folder
MAX_WORKERS = 64  # sanity limit for one machine
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1", "[::]": "::1"}  # noqa: S104  # address to dial for each wildcard bind address
LOOPBACK = "127.0.0.1"
COORDINATOR = "coordinator"
WORKER_MODULE = "roost.worker"
BASE_GOSSIP_PORT = 7945
BASE_SIDECAR_PORT = 7845
GATEWAY_METRICS_OFFSET = 80  # beyond the workers' metrics ports
GATEWAY_GRPC_OFFSET = 1000  # 9080 beside 8080
SIDECAR_METRICS_OFFSET = 100  # beyond the workers' metrics ports
COORDINATOR_METRICS_OFFSET = 80  # coordinator i >= 2 serves metrics on metrics_port + this + i
MAX_COORDINATORS = 9
ETCD_MODULE = "roost.cli.local.etcd"
ETCD_MEMBERS = 3  # smallest cluster that survives one failure
LOG_DIR_PLACEHOLDER = "\0"  # placeholder for the log folder in arguments; user input cannot contain NUL
MAX_SEEDS = 3  # sidecars that the others contact first to join


class Mode(enum.StrEnum):
    """Scheduling mode of a local cluster."""

    CENTRAL = "central"
    GOSSIP = "gossip"
    HYBRID = "hybrid"

    @property
    def has_coordinator(self) -> bool:
        return self is not Mode.GOSSIP

    @property
    def has_sidecars(self) -> bool:
        return self is not Mode.CENTRAL


@dataclass(frozen=True, slots=True)
class WorkerGpus:
    """The GPUs assigned to one local worker.

    `environment` holds the variables that select the GPUs. `share` is the fraction of each GPU's memory that the worker may use, or None
    for the default.
    """

    environment: tuple[tuple[str, str], ...] = ()
    share: float | None = None


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The settings of the local cluster that `roost up` starts. An empty string selects the service's own default.

    Ports, with i counted from 1:
    - Worker i: base_worker_port + i, with metrics on metrics_port + i. If `metrics_port` is None, metrics use any free port.
    - Gossip sidecar i: gossip on base_gossip_port + i, gRPC on base_sidecar_port + i.
    - Coordinator i: coordinator_port + i - 1.
    - Gateway: HTTP on gateway_port, gRPC on gateway_port + 1000. Port 0 disables the gateway.
    """

    workers: int
    host: str
    coordinator_port: int
    base_worker_port: int
    metrics_port: int | None
    models: str = ""
    policy: str = ""
    memory: str = ""
    slots: int | None = None
    advertised_host: str = ""  # where clients reach the workers; default: `host`
    is_verbose: bool = False
    mode: Mode = Mode.CENTRAL
    base_gossip_port: int = BASE_GOSSIP_PORT
    base_sidecar_port: int = BASE_SIDECAR_PORT
    record_dir: str = ""  # receives each scheduler's decision log
    aging_s: float | None = None  # seconds in a queue that raise a request's priority by 1
    gateway_port: int = 0
    gateway_grpc_port: int = 0  # 0: gateway_port + 1000
    gateway_metrics_port: int = 0  # 0: metrics_port + 80
    coordinators: int = 1
    etcd_dir: str = ""  # a private folder for the sockets of etcd, which several coordinators need
    adopt: str = ""  # URLs of running model servers for the first worker to manage
    host_memory: str = ""
    gpus: tuple[WorkerGpus, ...] = ()  # one entry per worker, or none
    state_dir: str = ""  # for the database and each process's state; empty for no database
    requires_keys: bool = False
    threads: int | None = None  # per model; None for ROOST_WORKER_THREADS, or else all cores

    def __post_init__(self) -> None:
        if not 1 <= self.coordinators <= MAX_COORDINATORS:
            raise InvalidField("coordinators", f"must be 1-{MAX_COORDINATORS} (got {self.coordinators})")
        if self.coordinators > 1 and not self.mode.has_coordinator:
            raise InvalidField("coordinators", "--mode gossip has no coordinator; omit this option, or choose central or hybrid")
        if self.requires_keys and not self.mode.has_coordinator:
            fix = "choose central or hybrid, or let anyone who reaches --host use the models with --no-require-keys"
            raise InvalidField("require-keys", f"--mode gossip has no coordinator to keep the keys; {fix}")
        if not 1 <= self.workers <= MAX_WORKERS:
            raise InvalidField("workers", f"must be 1-{MAX_WORKERS} (got {self.workers})")
        if self.adopt and self.workers > 1 and not self.models:
            raise InvalidField("workers", "only one worker can adopt a server; omit this option, or give the others models with --models")
        for name, port, highest in (
            ("coordinator-port", self.coordinator_port, self.coordinator_port + self.coordinators - 1),
            ("base-worker-port", self.base_worker_port + 1, self.base_worker_port + self.workers),
            ("base-metrics-port", self.metrics_port or 1, (self.metrics_port or 1) + self._highest_metrics_offset),
            ("base-gossip-port", self.base_gossip_port + 1, self.base_gossip_port + self.workers),
            ("gateway-port", self.gateway_port or 1, (self.gateway_port or 1) + GATEWAY_GRPC_OFFSET),
            ("base-sidecar-port", self.base_sidecar_port + 1, self.base_sidecar_port + self.workers),
        ):
            if port < 1 or highest > 65535:
                raise InvalidField(name, f"needs ports {port}-{highest}, but valid ports are 1-65535")

    @property
    def _highest_metrics_offset(self) -> int:
        return self.workers + (SIDECAR_METRICS_OFFSET if self.mode.has_sidecars else 0)

    @property
    def dialled_host(self) -> str:
        """Return the host at which this machine reaches the services."""
        return WILDCARDS.get(self.host, self.host)

    @property
    def client_port(self) -> int:
        """Return the port that clients call for scheduling: the coordinator's or, in gossip mode, the first gossip sidecar's."""
        return self.coordinator_port if self.mode.has_coordinator else self.base_sidecar_port + 1

    @property
    def coordinator_address(self) -> str:
        """Return the local HOST:PORT of the coordinator, or of the first sidecar in gossip mode."""
        return join(self.dialled_host, self.client_port)

    @property
    def targets(self) -> tuple[str, ...]:
        """Return the scheduler addresses for a local client. Hybrid mode lists the gossip sidecars too, in case the coordinator dies."""
        sidecars = tuple(self.sidecar_address(number) for number in range(1, self.workers + 1)) if self.mode.has_sidecars else ()
        if self.mode is Mode.HYBRID:
            return (f"{SCHEME}{','.join(self.coordinator_addresses)}/{','.join(sidecars)}",)
        return sidecars or self.coordinator_addresses

    @property
    def coordinator_addresses(self) -> tuple[str, ...]:
        """Return each coordinator's local HOST:PORT."""
        return tuple(join(self.dialled_host, self.coordinator_port + offset) for offset in range(self.coordinators))

    @property
    def is_open(self) -> bool:
        """Return whether the user has let other machines run requests without a key, also past the gateway."""
        return not (self.requires_keys or is_loopback_host(self.host))

    @property
    def has_etcd(self) -> bool:
        return self.coordinators > 1

    def sidecar_address(self, number: int) -> str:
        return join(self.dialled_host, self.base_sidecar_port + number)

    @property
    def gateway_address(self) -> str:
        """Return the gateway's local HTTP HOST:PORT, or "" without a gateway."""
        return join(self.dialled_host, self.gateway_port) if self.gateway_port else ""

    @property
    def gateway_console(self) -> str:
        """Return the URL of the gateway's web console, or "" if there is no gateway or its port is not known in advance."""
        if not self.gateway_port or self.metrics_port is None:
            return ""
        return f"http://{join(self.dialled_host, self.gateway_metrics_port or self.metrics_port + GATEWAY_METRICS_OFFSET)}/console/"

    @property
    def scheduler_models(self) -> str:
        """Return the --models path to start the schedulers with, or "" for the built-in models."""
        return self.models or (os.devnull if self.adopt else "")  # adopted servers replace the built-in models

    @property
    def seeds(self) -> str:
        """Return the comma-separated gossip seed addresses."""
        return ",".join(join(self.dialled_host, self.base_gossip_port + number) for number in range(1, min(self.workers, MAX_SEEDS) + 1))


@dataclass(frozen=True, slots=True)
class PortSpec:
    """A port that a process will listen on, and the `roost up` option that sets it."""

    port: int
    option: str


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """A process to start: its name, Python module, arguments, ports and further environment variables, which may hold secrets.

    `drain_s` is how long the process lets its requests finish after SIGTERM, or None if it has none to finish.
    """

    name: str
    module: str
    arguments: tuple[str, ...]
    ports: tuple[PortSpec, ...]
    environment: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    drain_s: float | None = None

    @property
    def is_worker(self) -> bool:
        return self.module == WORKER_MODULE


def cluster_processes(options: ClusterOptions) -> tuple[ProcessSpec, ...]:
    """Describe the processes in start order: etcd, coordinators, sidecars, workers, gateway. Raises InvalidField on a port conflict."""
    numbers = range(1, options.workers + 1)
    etcds = tuple(_etcd(options, number) for number in range(1, ETCD_MEMBERS + 1)) if options.has_etcd else ()
    coordinators = (
        tuple(_coordinator(options, number) for number in range(1, options.coordinators + 1)) if options.mode.has_coordinator else ()
    )
    sidecars = tuple(_sidecar(options, number) for number in numbers) if options.mode.has_sidecars else ()
    gateways = (_gateway(options),) if options.gateway_port else ()
    specs = (*etcds, *coordinators, *sidecars, *(_worker(options, number) for number in numbers), *gateways)
    owners: dict[int, str] = {}
    for spec in specs:
        for wanted in spec.ports:
            if wanted.port in owners:
                raise InvalidField(
                    wanted.option.removeprefix("--"),
                    f"gives {spec.name} the port {wanted.port}, which {owners[wanted.port]} already uses",
                )
            owners[wanted.port] = spec.name
    return specs


def flags_of(**values: str | float | None) -> list[str]:
    """Build `--name value` arguments, skipping empty and None values."""
    return [text for name, value in values.items() if value not in {"", None} for text in (f"--{name.replace('_', '-')}", str(value))]


def _shared_flags(options: ClusterOptions, number: int) -> tuple[list[str], tuple[PortSpec, ...]]:
    flags = ["--verbose"] if options.is_verbose else []
    if options.state_dir and options.requires_keys:
        flags += flags_of(metrics_token_file=str(PurePath(options.state_dir, METRICS_TOKEN_FILE)))
    if options.is_open:
        flags.append("--no-owner-only")
    if options.metrics_port is None:
        return ["--metrics-port", "0", *flags], ()
    port = options.metrics_port + number
    return [*flags_of(metrics_host=options.host, metrics_port=port), *flags], (PortSpec(port, "--base-metrics-port"),)


def _recording(options: ClusterOptions, scheduler: str) -> list[str]:
    return flags_of(record=str(PurePath(options.record_dir, f"{scheduler}.jsonl"))) if options.record_dir else []


def _etcd(options: ClusterOptions, number: int) -> ProcessSpec:
    """Build the command line of one local etcd member. It has no authentication, so it listens only on sockets in a private folder.

    etcd takes the HOST:PORT of a `unix://` URL as the name of a file in its working directory.
    """
    name, client, peer = f"etcd-{number}", f"unix://client:{number}", f"unix://peer:{number}"
    arguments = [
        *flags_of(name=name, data_dir=f"{LOG_DIR_PLACEHOLDER}/{name}", log_level="warn", initial_cluster_token="roost"),  # noqa: S106  # not a secret
        *flags_of(listen_client_urls=client, advertise_client_urls=client, listen_peer_urls=peer, initial_advertise_peer_urls=peer),
        *flags_of(initial_cluster=",".join(f"etcd-{each}=unix://peer:{each}" for each in range(1, ETCD_MEMBERS + 1))),
    ]
    return ProcessSpec(name, ETCD_MODULE, (options.etcd_dir, *arguments), ())


def _coordinator(options: ClusterOptions, number: int) -> ProcessSpec:
    shared, metrics_ports = _shared_flags(options, 0 if number == 1 else COORDINATOR_METRICS_OFFSET + number)
    name, port = COORDINATOR if number == 1 else f"{COORDINATOR}-{number}", options.coordinator_port + number - 1
    servers = [f"unix:{options.etcd_dir}/client:{each}" for each in range(1, ETCD_MEMBERS + 1)] if options.has_etcd else []
    arguments = [
        *flags_of(host=options.host, port=port, policy=options.policy, models=options.scheduler_models, aging=options.aging_s),
        *flags_of(etcd=",".join(servers), gateway_console=options.gateway_console),
        *flags_of(state_dir=options.state_dir),
        *_recording(options, name),
        *shared,
    ]
    ports = (PortSpec(port, "--coordinator-port"), *metrics_ports)
    environment = ((DATABASE_VARIABLE, choose_database(Path(options.state_dir))),) if options.state_dir else ()
    return ProcessSpec(name, "roost.coordinator", tuple(arguments), ports, environment)


def _worker(options: ClusterOptions, number: int) -> ProcessSpec:
    shared, metrics_ports = _shared_flags(options, number)
    name, port = f"worker-{number}", options.base_worker_port + number
    gpus = options.gpus[number - 1] if options.gpus else WorkerGpus()
    arguments = [
        *flags_of(node_id=name, host=options.host, port=port, advertise=options.advertised_host),
        *_report_target_flags(options, number),
        *flags_of(memory=_with_ledger(options.memory), slots=options.slots, models=options.models, aging=options.aging_s),
        *flags_of(threads=options.threads),
        *flags_of(host_memory=options.host_memory, gpu_share=gpus.share, adopt=options.adopt if number == 1 else ""),
        *flags_of(state_dir=options.state_dir and str(PurePath(options.state_dir, name))),
        *shared,
    ]
    environment = (*gpus.environment, (LOCAL_CLUSTER_VARIABLE, "true")) if options.workers > 1 else gpus.environment
    return ProcessSpec(name, WORKER_MODULE, tuple(arguments), (PortSpec(port, "--base-worker-port"), *metrics_ports), environment)


def _with_ledger(memory: str) -> str:
    """Give a shared budget a ledger of this cluster's own, and without a size the default of one process."""
    if not memory.lower().startswith(SHARED_MEMORY) or "@" in memory:
        return memory
    size = f":{model_memory_bytes()}" if memory.lower() == SHARED_MEMORY else ""
    return f"{memory}{size}@{LOG_DIR_PLACEHOLDER}/shared-memory"


def _report_target_flags(options: ClusterOptions, number: int) -> list[str]:
    """Build the flags that tell a worker where to report its state: the addresses of the coordinators and its gossip sidecar."""
    coordinator = flags_of(coordinator_host=options.dialled_host, coordinator_port=options.coordinator_port)
    return [
        *(coordinator if options.mode.has_coordinator else ["--coordinator-host", ""]),
        *flags_of(further_coordinators=",".join(options.coordinator_addresses[1:])),
        *(["--sidecar", options.sidecar_address(number)] if options.mode.has_sidecars else []),
    ]


def _gateway(options: ClusterOptions) -> ProcessSpec:
    moved = options.gateway_metrics_port
    shared, metrics_ports = _shared_flags(options, moved - (options.metrics_port or 0) if moved else GATEWAY_METRICS_OFFSET)
    port, grpc_port = options.gateway_port, options.gateway_grpc_port or options.gateway_port + GATEWAY_GRPC_OFFSET
    arguments = [
        *flags_of(host=options.host, http_port=port, port=grpc_port, cluster=",".join(options.targets)),
        "--drain-timeout=0",  # the whole cluster stops with it, so there is nothing to wait for
        *flags_of(state_dir=options.state_dir and str(PurePath(options.state_dir, "gateway"))),
        "--require-keys" if options.requires_keys else "--no-require-keys",
        *shared,
    ]
    ports = (PortSpec(port, "--gateway-port"), PortSpec(grpc_port, "--gateway-port"), *metrics_ports)
    return ProcessSpec("gateway", "roost.gateway", tuple(arguments), ports)


def _sidecar(options: ClusterOptions, number: int) -> ProcessSpec:
    shared, metrics_ports = _shared_flags(options, SIDECAR_METRICS_OFFSET + number)
    name, port, grpc_port = f"sidecar-{number}", options.base_gossip_port + number, options.base_sidecar_port + number
    arguments = [
        *flags_of(node_id=f"worker-{number}", host=options.host, port=port, grpc_port=grpc_port),
        *flags_of(advertise=options.dialled_host, seeds=options.seeds, policy=options.policy, models=options.scheduler_models),
        *flags_of(aging=options.aging_s, gateway_console=options.gateway_console),
        *_recording(options, name),
        *shared,
    ]
    ports = (PortSpec(port, "--base-gossip-port"), PortSpec(grpc_port, "--base-sidecar-port"), *metrics_ports)
    return ProcessSpec(name, "roost.gossip", tuple(arguments), ports)
