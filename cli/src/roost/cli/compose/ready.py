"""Print the part of Compose's ready message that depends on the running cluster. `deploy/docker/ready.sh` ignores a failure."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cli.compose.monitoring_proxy import needs_password
from roost.cli.connection import connection_of
from roost.cli.output.devices import COMPOSE_MAC_STEP, COMPOSE_NVIDIA_STEP, device_lines
from roost.cli.output.unfit_models import unfit_model_lines
from roost.client.client import RoostClient
from roost.cluster.errors import RoostError
from roost.cluster.worker_state import Liveness, WorkerState

WAIT_S: Final = 60.0  # for a healthy worker's first report to reach a scheduler
POLL_S: Final = 0.5
GPU_CHECK_STEP: Final = "To see why the worker cannot use the GPU: docker compose exec worker-1 roost doctor --gpu"
_NO_REPORT: Final = "Device: unknown, because no worker has reported yet. See: docker compose logs worker-1"
_PASSWORD_NOTE: Final = "Grafana and Prometheus take any user name, and this password: docker compose exec gateway cat state/metrics.token"  # noqa: S105


def worker_lines(states: Sequence[WorkerState], *, has_gpu_file: bool) -> list[str]:
    """Return the lines about the live workers. `has_gpu_file`: the user has already taken the step to an NVIDIA GPU."""
    if not states:
        return [_NO_REPORT]
    lines = device_lines(states, is_compose=True)
    if has_gpu_file and COMPOSE_NVIDIA_STEP in lines:
        return [*(line for line in lines if line not in (COMPOSE_NVIDIA_STEP, COMPOSE_MAC_STEP)), GPU_CHECK_STEP]
    return lines


async def live_workers(client: RoostClient) -> list[WorkerState]:
    """Wait until a worker is live, and return all that are. Return none after WAIT_S."""
    with suppress(TimeoutError):
        async with asyncio.timeout(WAIT_S):
            while True:
                with suppress(RoostError):  # a scheduler may still be starting, or electing its leader
                    cluster = await client.state()
                    if live := [worker.state for worker in cluster.workers if worker.liveness is Liveness.LIVE]:
                        return live
                await asyncio.sleep(POLL_S)
    return []


async def announce(environment: Mapping[str, str]) -> None:
    """Print the lines for the cluster that the `roost` command's variables in `environment` name."""

    def file(variable: str) -> Path | None:
        return Path(environment[variable]) if environment.get(variable) else None

    connection = connection_of(
        coordinator=[environment["ROOST_COORDINATOR"]],
        tls_authority=file("ROOST_TLS_AUTHORITY"),
        tls_certificate=file("ROOST_TLS_CERTIFICATE"),
        tls_key=file("ROOST_TLS_KEY"),
    )
    async with connection.client() as client:
        states = await live_workers(client)
        for line in worker_lines(states, has_gpu_file=bool(environment.get("HAS_GPU_FILE"))):
            print(line)
        with suppress(RoostError):
            for line in unfit_model_lines(await client.models()):
                print(line)


def main(environment: Mapping[str, str]) -> None:
    asyncio.run(announce(environment))
    if needs_password(environment):
        print(_PASSWORD_NOTE)


if __name__ == "__main__":
    main(os.environ)
