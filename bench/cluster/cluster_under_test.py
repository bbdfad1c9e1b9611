"""A local cluster of real processes whose workers run the simulated engine."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from roost.cli.local.cluster import start
from roost.cli.local.process_specs import cluster_processes
from roost.cli.local.processes import local_processes
from roost.gateway.text_client import TextClient
from roost.lab.chaos.cluster import ChaosSetup, prepare_cluster
from roost.lab.chaos.core.scenario import ChaosScenario
from roost.lab.chaos.faults import FaultTarget
from roost.lab.chaos.network import HOST
from roost.scheduler.registry import DEFAULT_POLICY

MODES: Final = ("central", "gossip", "hybrid")


@asynccontextmanager
async def running_cluster(
    mode: str, workers: int, slots: int, catalogue: str, *, memory: str = "", tenants: str = ""
) -> AsyncIterator[tuple[ChaosSetup, TextClient]]:
    """Start a cluster with the default policy, and yield its setup and a client. `catalogue` and `tenants` are TOML text."""
    with tempfile.TemporaryDirectory(prefix="roost-bench-") as folder:
        async with (
            prepare_cluster(ChaosScenario("bench", "", mode, (), workers=workers), Path(folder)) as setup,
            local_processes(setup.folder) as processes,
            TextClient(setup.options.targets) as client,
        ):
            models_file, tenants_file = setup.folder / "models.toml", setup.folder / "tenants.toml"
            models_file.write_text(catalogue)
            tenants_file.write_text(tenants)
            memory = memory or setup.options.memory
            specs = cluster_processes(replace(setup.options, policy=DEFAULT_POLICY, models=str(models_file), memory=memory, slots=slots))
            flags = {"roost.coordinator": ("--tenants", str(tenants_file))} if tenants else {}
            await start(processes, tuple(replace(spec, arguments=(*spec.arguments, *flags.get(spec.module, ()))) for spec in specs), HOST)
            await FaultTarget(setup, processes, client).wait_until_healthy()
            yield setup, client
