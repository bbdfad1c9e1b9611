"""Find the leading coordinator and the etcd leader, and measure how long there was no leader."""

import asyncio
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp

from roost.cli.local.process_specs import COORDINATOR, ETCD_MODULE, ProcessSpec
from roost.client.client import RoostClient
from roost.cluster.errors import RoostError
from roost.infra.health_call import check_health
from roost.infra.http.client import HttpClient
from roost.lab.chaos.network import HOST

SCHEDULER: Final = "roost.v1.Scheduler"  # health service that only the leader reports as serving
POLL_INTERVAL_S: Final = 0.05
PROBE_TIMEOUT_S: Final = 0.3  # a slower coordinator does not count as leader
COMMAND_INTERVAL_S: Final = 0.5
_COMMAND_DONE: Final = re.compile(r"command_done .*\bterm=(\d+)")


def coordinators_of(specs: Sequence[ProcessSpec]) -> tuple[ProcessSpec, ...]:
    return tuple(spec for spec in specs if spec.name.startswith(COORDINATOR))


async def leader_of(coordinators: Sequence[ProcessSpec]) -> ProcessSpec | None:
    """Return the coordinator that reports itself as leader, or None."""
    targets = [f"{HOST}:{spec.ports[0].port}" for spec in coordinators]
    probes = (asyncio.to_thread(check_health, target, service=SCHEDULER, deadline_s=PROBE_TIMEOUT_S) for target in targets)
    results = await asyncio.gather(*probes)
    return next((spec for spec, health in zip(coordinators, results, strict=True) if health.is_serving), None)


async def wait_for_leader(coordinators: Sequence[ProcessSpec]) -> ProcessSpec:
    """Wait until a coordinator is leader and return it."""
    while True:
        leader = await leader_of(coordinators)
        if leader is not None:
            return leader
        await asyncio.sleep(POLL_INTERVAL_S)


async def wait_for_etcd_leader(specs: Sequence[ProcessSpec]) -> ProcessSpec:
    """Wait until etcd has a leader and return that member."""
    servers = [spec for spec in specs if spec.module == ETCD_MODULE]
    while True:
        for spec in servers:
            if await _is_leading_etcd(spec.ports[0].port):
                return spec
        await asyncio.sleep(POLL_INTERVAL_S)


async def _is_leading_etcd(port: int) -> bool:
    try:
        async with HttpClient(timeout_s=PROBE_TIMEOUT_S) as client:
            status = (await client.call("POST", f"http://{HOST}:{port}/v3/maintenance/status", json_body={})).json()
    except aiohttp.ClientError:
        return False
    return bool(status["header"]["member_id"] == status.get("leader"))


@dataclass
class LeaderWatch:
    """Track the longest interval without a leading coordinator, in seconds."""

    coordinators: Sequence[ProcessSpec]
    longest_s: float = 0.0

    async def poll(self) -> None:
        """Poll for a leader until cancelled."""
        clock = asyncio.get_running_loop().time
        led_at = clock()
        while True:
            has_leader = await leader_of(self.coordinators) is not None
            self.longest_s = max(self.longest_s, clock() - led_at - POLL_INTERVAL_S)
            if has_leader:
                led_at = clock()
            await asyncio.sleep(POLL_INTERVAL_S)


async def send_noop_commands(client: RoostClient, workers: Sequence[str]) -> None:
    """Send no-op commands to each worker through the leader until cancelled, to test that a deposed leader's commands are rejected."""
    while True:
        for worker in workers:
            try:
                await client.drain_worker(worker, resume=True)
            except RoostError:  # no leader at the moment
                continue
        await asyncio.sleep(COMMAND_INTERVAL_S)


def stale_commands(logs: Sequence[Path]) -> int:
    """Count the commands that workers executed for a coordinator that was no longer leader, by the election terms in their logs."""
    return sum(_stale(int(found[1]) for found in _COMMAND_DONE.finditer(log.read_text(errors="replace"))) for log in logs)


def _stale(terms: Iterator[int]) -> int:
    latest = stale = 0
    for term in terms:
        stale += 0 < term < latest  # commands from sidecars have term 0
        latest = max(latest, term)
    return stale
