"""Build the settings of the three services of `roost serve`.

A flag overrides the service's environment variable, which overrides the defaults here. The addresses that connect the services are fixed.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from pydantic_settings import BaseSettings

from roost.cli.local.process_specs import GATEWAY_GRPC_OFFSET, LOOPBACK, METRICS_TOKEN_FILE
from roost.cli.local.served_models import ServedModels
from roost.cli.local.state_database import choose_database
from roost.cluster.config_entries import SERVED_FILE
from roost.coordinator.settings import CoordinatorSettings
from roost.gateway.settings import GatewaySettings
from roost.infra.files import state_home
from roost.infra.process.addresses import check_free, join
from roost.infra.process.startup import PortTaken
from roost.infra.settings import parse_settings
from roost.worker.settings import WorkerSettings

WORKER: Final = "worker-1"  # as in `roost up`, so that either command can use the other's state folder
MAX_PORT: Final = 65535


@dataclass(frozen=True, slots=True)
class ServeOptions:
    """The arguments of `roost serve`. None means that one was not given."""

    models: Path | None = None
    adopt: str | None = None
    memory: str | None = None
    threads: int | None = None
    requires_keys: bool | None = None
    state_dir: Path | None = None
    is_verbose: bool = False
    host: str | None = None
    port: int | None = None
    console_port: int | None = None
    coordinator_port: int | None = None
    served: ServedModels | None = None  # in place of `models`
    allows_pull: bool = False
    idle_unload_s: float = 0.0  # for a model whose settings have none; 0.0 keeps it

    @property
    def folder(self) -> Path:
        return self.state_dir or state_home() / "serve"


class ServeSettings(NamedTuple):
    """The settings of the services. The worker and the gateway learn the coordinator's port from `connected_to`."""

    coordinator: CoordinatorSettings
    worker: WorkerSettings
    gateway: GatewaySettings

    def connected_to(self, coordinator_port: int) -> ServeSettings:
        """Return the settings for a coordinator that has bound `coordinator_port`."""
        return self._replace(
            worker=self.worker.model_copy(update={"coordinator_port": coordinator_port}),
            gateway=self.gateway.model_copy(update={"cluster": join(LOOPBACK, coordinator_port)}),
        )


def serve_settings(options: ServeOptions) -> ServeSettings:
    """Build the settings, and check their ports. Raises BadSettings, InvalidField, or PortTaken for the API's or a chosen port."""
    folder = options.folder
    worker = _parse(
        WorkerSettings,
        {
            "models": folder / SERVED_FILE if options.served else options.models,
            "adopt": options.adopt,
            "memory": options.memory,
            "threads": options.threads,
        }
        | {"host": LOOPBACK, "advertise": "", "coordinator_host": LOOPBACK, "further_coordinators": "", "sidecar": ""}
        | {"state_dir": folder / WORKER},
        defaults={"node_id": WORKER, "port": 0, "metrics_port": 0, "drain_timeout_s": 0},
    )
    gateway = _parse(
        GatewaySettings,
        {"host": options.host, "http_port": options.port, "metrics_port": options.console_port}
        | {"require_keys": options.requires_keys, "allow_pull": options.allows_pull or None, "state_dir": folder / "gateway"},
        defaults={"drain_timeout_s": 0, "metrics_token_file": folder / METRICS_TOKEN_FILE},
    )
    no_models = Path(os.devnull) if worker.adopt else None  # adopted servers replace the built-in models
    coordinator = _parse(
        CoordinatorSettings,
        {"host": LOOPBACK, "port": options.coordinator_port, "models": worker.models or no_models}
        | {"database": choose_database(folder), "state_dir": folder},
        defaults={"metrics_port": 0},
    )
    if gateway.requires_keys:
        coordinator, worker = _guarded(coordinator, folder), _guarded(worker, folder)
    check_free(gateway.host, gateway.http_port)
    taken = {gateway.http_port}

    def choose[S: BaseSettings](settings: S, field: str, host: str, flag: str, default: int) -> S:
        """Keep a port that the user chose. Otherwise take `default` if it is free, or else any port."""
        is_chosen = field in settings.model_fields_set
        port = getattr(settings, field) if is_chosen else default
        try:
            if port and port in taken:
                raise PortTaken(join(host, port), f"it is given twice; choose another port with {flag}")  # noqa: TRY301
            check_free(host, port, flag=flag)
        except PortTaken:
            if is_chosen:
                raise
            port = 0
        taken.add(port)
        return settings.model_copy(update={field: port})

    grpc_port = gateway.http_port + GATEWAY_GRPC_OFFSET if 0 < gateway.http_port <= MAX_PORT - GATEWAY_GRPC_OFFSET else 0
    coordinator = choose(coordinator, "port", LOOPBACK, "--coordinator-port", coordinator.port)
    gateway = choose(gateway, "metrics_port", gateway.metrics_host, "--console-port", gateway.metrics_port)
    gateway = choose(gateway, "port", LOOPBACK, "ROOST_GATEWAY_PORT", grpc_port)
    return ServeSettings(coordinator, worker, gateway)


def _guarded[S: BaseSettings](settings: S, folder: Path) -> S:
    """Keep other users of the machine from bypassing the keys, or reading a service's metrics without Prometheus's token."""
    token_file = getattr(settings, "metrics_token_file", None) or folder / METRICS_TOKEN_FILE
    return settings.model_copy(update={"owner_only": True, "metrics_token_file": token_file})


def _parse[S: BaseSettings](kind: type[S], values: Mapping[str, object], *, defaults: Mapping[str, object]) -> S:
    given = {name: value for name, value in values.items() if value is not None}
    settings = parse_settings(kind, given)
    return settings.model_copy(update={name: value for name, value in defaults.items() if name not in settings.model_fields_set})
