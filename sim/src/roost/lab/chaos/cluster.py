"""Set up a chaos scenario's cluster: process plans, helper processes, model files and disk."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cli.local import etcd
from roost.cli.local.plan import COORDINATOR, ETCD_MODULE, ETCDS, ClusterOptions, Mode, PlannedPort, ProcessPlan, plan_cluster
from roost.cli.local.ports import free_ports
from roost.cluster.catalogue import default_catalogue_text, parse_catalogue
from roost.cluster.errors import ModelLoadFailed
from roost.lab.chaos.core.scenario import FRONT, SERVER, Backdrop, ChaosScenario, FaultKind
from roost.lab.chaos.leader_watch import coordinators_of
from roost.lab.chaos.network import way_to_etcd
from roost.placement.registry import DEFAULT_POLICY
from roost.worker.store.model_store import ModelStore

HOST: Final = "127.0.0.1"
MODEL: Final = "told"
REAL: Final = "gemma-3-270m"  # supplies the weights; clients still request MODEL
MODELS_DIR: Final = Path("~/.cache/roost/models")
DISK: Final = "4m"  # small enough to fill instantly
NONSENSE: Final = b"This was a model once. " * 1_000
SIMULATED: Final = """
[models.told]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048, parallel = 8 }
options = { time_scale = 100.0, tier = "network-100gbe" }
"""
SERVED: Final = """
[models.told]
engine = "openai"
source = "http://127.0.0.1:PORT/v1#told"
options = { check_timeout_s = 2.0 }
"""
LOADED: Final = """
[models.told]
engine = "ENGINE"
source = "path:FILE"
min_copies = COPIES
limits = { context_tokens = 1024 }
"""


class Lacking(Exception):
    """This machine lacks a prerequisite of the scenario. The message names it."""


@dataclass(frozen=True)
class Staged:
    """A planned chaos cluster. `folder` holds the logs and the workers' files."""

    options: ClusterOptions
    plans: tuple[ProcessPlan, ...]
    folder: Path
    model_file: Path | None


def _check(row: ChaosScenario) -> None:
    is_root = os.geteuid() == 0
    if any(step.act.is_of_network for step in row.steps) and not (is_root and shutil.which("iptables")):
        raise Lacking("dropping packets needs root and iptables")
    if row.coordinators > 1 and not etcd.is_installed():
        raise Lacking(etcd.HOW_TO_GET_IT)
    if row.backdrop is Backdrop.SMALL_DISK and not is_root:
        raise Lacking("mounting a small disk needs root")


async def _real_file() -> Path:
    catalogue = parse_catalogue(default_catalogue_text(), "the built-in catalogue")
    try:
        return await ModelStore(catalogue, MODELS_DIR.expanduser()).file_of(catalogue.get(REAL))
    except ModelLoadFailed as error:
        raise Lacking(str(error)) from error


@asynccontextmanager
async def staged(row: ChaosScenario, folder: Path) -> AsyncIterator[Staged]:
    """Plan a scenario's cluster and write its files, without starting processes. Raises MissingPrerequisite."""
    _check(row)
    model_file = await _real_file() if row.backdrop is Backdrop.REAL else None
    async with _disk(folder, is_small=row.backdrop is Backdrop.SMALL_DISK):
        options = _options(row, folder)
        plans = _with_neighbours(row, plan_cluster(options), options, folder)
        made = Staged(options, plans, folder, model_file)
        await asyncio.to_thread(_write, made, row)
        yield made


def _options(row: ChaosScenario, folder: Path) -> ClusterOptions:
    beside = 4 * row.workers + 1
    first = free_ports(beside + row.coordinators + 2 * ETCDS)
    return ClusterOptions(
        workers=row.workers,
        host=HOST,
        coordinators=row.coordinators,
        coordinator_port=first + beside,
        base_etcd_port=first + beside + row.coordinators,
        base_worker_port=first,
        base_gossip_port=first + row.workers,
        base_sidecar_port=first + 2 * row.workers,
        metrics_port=None,
        models=str(_catalogue(folder, 1)),
        policy=DEFAULT_POLICY if row.backdrop is Backdrop.REAL else "round-robin",  # round-robin makes every worker load the model
        memory="2GB",
        mode=Mode(row.mode),
        record_dir=str(folder) if row.backdrop is Backdrop.SMALL_DISK else "",
    )


def _with_neighbours(row: ChaosScenario, plans: tuple[ProcessPlan, ...], options: ClusterOptions, folder: Path) -> tuple[ProcessPlan, ...]:
    """Add the workers' proxies or model servers to the plans. They start first, because the workers depend on them."""
    port = options.base_sidecar_port + row.workers
    neighbours: list[ProcessPlan] = []
    changed: list[ProcessPlan] = []
    for plan in plans:
        if not plan.is_worker:
            changed.append(_apart_from_others(plan, options))
            continue
        number = int(plan.name.rpartition("-")[2])
        flags = [*row.worker_flags, "--models", str(_catalogue(folder, number))]
        beside = PlannedPort(port + number, "--base-sidecar-port")
        if row.backdrop is Backdrop.FRONTS:
            flags += ["--advertise", f"{HOST}:{beside.port}"]
            arguments = (str(beside.port), f"{HOST}:{plan.ports[0].port}")
            neighbours.append(ProcessPlan(f"{FRONT}-{number}", "roost.lab.chaos.stand_ins.proxy", arguments, (beside,)))
        elif row.backdrop is Backdrop.SERVERS:
            neighbours.append(ProcessPlan(f"{SERVER}-{number}", "roost.lab.chaos.stand_ins.model_server", (str(beside.port),), (beside,)))
        changed.append(replace(plan, arguments=(*plan.arguments, *flags)))
    return (*neighbours, *changed)


def _apart_from_others(plan: ProcessPlan, options: ClusterOptions) -> ProcessPlan:
    """Give each coordinator its own address for etcd, so that one coordinator can be partitioned alone."""
    ways = [way_to_etcd(coordinator.name) for coordinator in coordinators_of(plan_cluster(options))]
    if plan.module == ETCD_MODULE:
        port = plan.ports[0].port
        further = ("--listen-client-urls", ",".join(f"http://{way}:{port}" for way in (HOST, *ways)))
    elif plan.name.startswith(COORDINATOR) and options.has_etcd:
        ports = range(options.base_etcd_port, options.base_etcd_port + 2 * ETCDS, 2)
        further = ("--etcd", ",".join(f"{way_to_etcd(plan.name)}:{port}" for port in ports))
    else:
        return plan
    return replace(plan, arguments=(*plan.arguments, *further))


def _write(made: Staged, row: ChaosScenario) -> None:
    for number in range(1, row.workers + 1):
        text = {Backdrop.SERVERS: SERVED, Backdrop.REAL: LOADED}.get(row.backdrop, SIMULATED)
        port = made.options.base_sidecar_port + row.workers + number
        told = {"PORT": str(port), "FILE": str(_own_file(made, number)), "ENGINE": row.engine, "COPIES": str(row.workers)}
        for word, value in told.items():
            text = text.replace(word, value)
        _catalogue(made.folder, number).write_text(text)
        spoil_file(FaultKind.RESTORE, made, number)


def _catalogue(folder: Path, number: int) -> Path:
    return folder / f"models-{number}.toml"


def _own_file(made: Staged, number: int) -> Path:
    return made.folder / f"worker-{number}.gguf"


def spoil_file(act: FaultKind, made: Staged, number: int) -> None:
    """Corrupt, remove or restore a worker's model file, according to `kind`. Blocking."""
    if made.model_file is None:
        return
    file = _own_file(made, number)
    file.unlink(missing_ok=True)
    if act is FaultKind.RESTORE:
        file.symlink_to(made.model_file)
    elif act is FaultKind.CORRUPT:
        file.write_bytes(NONSENSE)


def fill(folder: Path) -> None:
    """Fill the disk that holds `folder`. Blocking."""
    with (folder / "filling").open("wb", buffering=0) as file:
        for size in (65_536, 1):
            try:
                while file.write(b"\0" * size):
                    pass
            except OSError:  # the disk is full
                continue


def free(folder: Path) -> None:
    (folder / "filling").unlink(missing_ok=True)


@asynccontextmanager
async def _disk(folder: Path, *, is_small: bool) -> AsyncIterator[None]:
    """Mount a small tmpfs on `folder` for the duration of the block, if `is_small`."""
    if not is_small:
        yield
        return
    await _run("mount", "-t", "tmpfs", "-o", f"size={DISK}", "roost-chaos", str(folder))
    try:
        yield
    finally:
        await _run("umount", "--lazy", str(folder))


async def _run(*words: str) -> None:
    """Run a command. Raises OSError if it fails."""
    process = await asyncio.create_subprocess_exec(*words)
    if await process.wait():
        raise OSError(f"{' '.join(words)} failed")
