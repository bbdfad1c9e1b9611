"""Set up a chaos scenario's cluster: process command lines, helper processes, model files and disk."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from string import Template
from typing import Final

from roost.cli.local import etcd
from roost.cli.local.gateway_ports import free_ports
from roost.cli.local.process_specs import (
    COORDINATOR,
    ETCD_MEMBERS,
    ETCD_MODULE,
    ClusterOptions,
    Mode,
    PortSpec,
    ProcessSpec,
    cluster_processes,
)
from roost.cluster.catalogue import default_catalogue_text, parse_catalogue
from roost.cluster.errors import ModelLoadFailed
from roost.lab.chaos.core.scenario import PROXY, SERVER, ChaosBackend, ChaosScenario, FaultKind
from roost.lab.chaos.leader_watch import coordinators_of
from roost.lab.chaos.network import HOST, etcd_address_for, run_program
from roost.scheduler.registry import DEFAULT_POLICY
from roost.worker.model_files.store.model_store import ModelStore

MODEL: Final = "chaos"
REAL_MODEL: Final = "gemma-3-270m"  # supplies the weights; clients still request MODEL
MODELS_DIR: Final = Path("~/.cache/roost/models")
SMALL_DISK_SIZE: Final = "4m"  # small enough to fill instantly
CORRUPT_BYTES: Final = b"This was a model once. " * 1_000
SIMULATED_CATALOGUE: Final = """
[models.chaos]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048, parallel = 8 }
options = { time_scale = 100.0, tier = "network-100gbe" }
"""
SERVER_CATALOGUE: Final = """
[models.chaos]
engine = "openai"
source = "http://127.0.0.1:$port/v1#chaos"
options = { check_timeout_s = 2.0 }
"""
REAL_CATALOGUE: Final = """
[models.chaos]
engine = "$engine"
source = "path:$file"
min_copies = $copies
limits = { context_tokens = 1024 }
"""


class MissingPrerequisite(Exception):
    """This machine lacks a prerequisite of the scenario. The message names it."""


@dataclass(frozen=True)
class ChaosSetup:
    """A chaos test's cluster before it starts. `specs` describes each process to launch; `folder` holds logs and workers' files."""

    options: ClusterOptions
    specs: tuple[ProcessSpec, ...]
    folder: Path
    model_file: Path | None


def _check_prerequisites(scenario: ChaosScenario) -> None:
    is_root = os.geteuid() == 0
    if any(step.kind.is_network_fault for step in scenario.steps) and not (is_root and shutil.which("iptables")):
        raise MissingPrerequisite("dropping packets needs root and iptables")
    if scenario.coordinators > 1 and not etcd.is_installed():
        raise MissingPrerequisite(etcd.INSTALL_HINT)
    if scenario.backend is ChaosBackend.SMALL_DISK and not is_root:
        raise MissingPrerequisite("mounting a small disk needs root")


async def _real_file() -> Path:
    catalogue = parse_catalogue(default_catalogue_text(), "the built-in catalogue")
    try:
        return await ModelStore(catalogue, MODELS_DIR.expanduser()).file_of(catalogue.get(REAL_MODEL))
    except ModelLoadFailed as error:
        raise MissingPrerequisite(str(error)) from error


@asynccontextmanager
async def prepare_cluster(scenario: ChaosScenario, folder: Path) -> AsyncIterator[ChaosSetup]:
    """Choose the processes and ports of a scenario's cluster and write its files, but start nothing. Raises MissingPrerequisite."""
    _check_prerequisites(scenario)
    model_file = await _real_file() if scenario.backend is ChaosBackend.REAL else None
    async with _disk(folder, is_small=scenario.backend is ChaosBackend.SMALL_DISK):
        options = _options(scenario, folder)
        specs = _with_helpers(scenario, cluster_processes(options), options, folder)
        setup = ChaosSetup(options, specs, folder, model_file)
        await asyncio.to_thread(_write_files, setup, scenario)
        yield setup


def _options(scenario: ChaosScenario, folder: Path) -> ClusterOptions:
    port_count = 4 * scenario.workers + 1
    gateway_offset = port_count + scenario.coordinators + ETCD_MEMBERS
    first = free_ports(gateway_offset + 2)
    return ClusterOptions(
        workers=scenario.workers,
        host=HOST,
        coordinators=scenario.coordinators,
        coordinator_port=first + port_count,
        etcd_dir=str(folder),
        base_worker_port=first,
        base_gossip_port=first + scenario.workers,
        base_sidecar_port=first + 2 * scenario.workers,
        gateway_port=first + gateway_offset if scenario.is_http else 0,
        gateway_grpc_port=first + gateway_offset + 1,
        metrics_port=None,
        models=str(_catalogue(folder, 1)),
        policy=DEFAULT_POLICY if scenario.backend is ChaosBackend.REAL else "round-robin",  # round-robin makes every worker load the model
        memory="2GB",
        mode=Mode(scenario.mode),
        record_dir=str(folder) if scenario.backend is ChaosBackend.SMALL_DISK else "",
    )


def _with_helpers(
    scenario: ChaosScenario, specs: tuple[ProcessSpec, ...], options: ClusterOptions, folder: Path
) -> tuple[ProcessSpec, ...]:
    """Add the helper processes that a chaos scenario injects faults into: a gRPC proxy or a fake model server for each worker."""
    port = options.base_sidecar_port + scenario.workers
    helpers: list[ProcessSpec] = []
    changed: list[ProcessSpec] = []
    for spec in specs:
        if not spec.is_worker:
            changed.append(_with_own_etcd_address(spec, options))
            continue
        number = int(spec.name.rpartition("-")[2])
        flags = [*scenario.worker_flags, "--models", str(_catalogue(folder, number))]
        helper_port = PortSpec(port + number, "--base-sidecar-port")
        if scenario.backend is ChaosBackend.PROXIES:
            flags += ["--advertise", f"{HOST}:{helper_port.port}"]
            arguments = (str(helper_port.port), f"{HOST}:{spec.ports[0].port}")
            helpers.append(ProcessSpec(f"{PROXY}-{number}", "roost.lab.chaos.stand_ins.proxy", arguments, (helper_port,)))
        elif scenario.backend is ChaosBackend.SERVERS:
            helpers.append(
                ProcessSpec(f"{SERVER}-{number}", "roost.lab.chaos.stand_ins.model_server", (str(helper_port.port),), (helper_port,))
            )
        changed.append(replace(spec, arguments=(*spec.arguments, *flags)))
    return (*helpers, *changed)


def _with_own_etcd_address(spec: ProcessSpec, options: ClusterOptions) -> ProcessSpec:
    """Make each coordinator reach etcd at a different IP address, so that a firewall rule can cut off just one coordinator."""
    addresses = [etcd_address_for(coordinator.name) for coordinator in coordinators_of(cluster_processes(options))]
    ports = {f"etcd-{at + 1}": options.coordinator_port + options.coordinators + at for at in range(ETCD_MEMBERS)}
    if spec.module == ETCD_MODULE:
        port = ports[spec.name]
        spec = replace(spec, ports=(PortSpec(port, "--coordinator-port"),))
        further = ("--listen-client-urls", ",".join(f"http://{address}:{port}" for address in (HOST, *addresses)))
    elif spec.name.startswith(COORDINATOR) and options.has_etcd:
        further = ("--etcd", ",".join(f"{etcd_address_for(spec.name)}:{port}" for port in ports.values()))
    else:
        return spec
    return replace(spec, arguments=(*spec.arguments, *further))


def _write_files(setup: ChaosSetup, scenario: ChaosScenario) -> None:
    for number in range(1, scenario.workers + 1):
        text = {ChaosBackend.SERVERS: SERVER_CATALOGUE, ChaosBackend.REAL: REAL_CATALOGUE}.get(scenario.backend, SIMULATED_CATALOGUE)
        port = setup.options.base_sidecar_port + scenario.workers + number
        values = {"port": port, "file": _worker_model_file(setup, number), "engine": scenario.engine, "copies": scenario.workers}
        _catalogue(setup.folder, number).write_text(Template(text).substitute(values))
        apply_file_fault(FaultKind.RESTORE, setup, number)


def _catalogue(folder: Path, number: int) -> Path:
    return folder / f"models-{number}.toml"


def _worker_model_file(setup: ChaosSetup, number: int) -> Path:
    return setup.folder / f"worker-{number}.gguf"


def apply_file_fault(kind: FaultKind, setup: ChaosSetup, number: int) -> None:
    """Corrupt, remove or restore a worker's model file, according to `kind`. Blocking."""
    if setup.model_file is None:
        return
    file = _worker_model_file(setup, number)
    file.unlink(missing_ok=True)
    if kind is FaultKind.RESTORE:
        file.symlink_to(setup.model_file)
    elif kind is FaultKind.CORRUPT:
        file.write_bytes(CORRUPT_BYTES)


def fill_disk(folder: Path) -> None:
    """Fill the disk that holds `folder`. Blocking."""
    with (folder / "filling").open("wb", buffering=0) as file:
        for size in (65_536, 1):
            try:
                while file.write(b"\0" * size):
                    pass
            except OSError:  # the disk is full
                continue


def free_disk(folder: Path) -> None:
    (folder / "filling").unlink(missing_ok=True)


@asynccontextmanager
async def _disk(folder: Path, *, is_small: bool) -> AsyncIterator[None]:
    """Mount a small tmpfs on `folder` for the duration of the block, if `is_small`."""
    if not is_small:
        yield
        return
    await run_program("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_SIZE}", "roost-chaos", str(folder))
    try:
        yield
    finally:
        await run_program("umount", "--lazy", str(folder))
