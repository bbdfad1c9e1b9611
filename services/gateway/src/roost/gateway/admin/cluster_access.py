"""Keep the gateway's API keys and tenants in step with the cluster's database."""

import asyncio
import socket
from collections.abc import Sequence

from roost.cluster.config_entries import KEY, TENANT, parse_settings
from roost.flow.schedulers import parse_schedulers
from roost.gateway.admin.running import RunningRequests
from roost.gateway.settings import GatewaySettings
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.tenants import Tenants
from roost.infra.config.follower import ConfigFollower, default_state_dir
from roost.v1 import admin_pb2


class ClusterAccess:
    """Owns the gateway's `keys` and `tenants`. It starts with the snapshot in `folder`. Raises CannotStart for a bad tenants file."""

    def __init__(self, settings: GatewaySettings) -> None:
        self.keys, self.tenants = KeyRing(), Tenants(settings.tenants)
        coordinators = [str(target) for target in parse_schedulers(settings.cluster).coordinators]
        self.coordinators = coordinators
        self.folder = settings.state_dir or default_state_dir("gateway", coordinators, settings.http_port)
        self.follower = ConfigFollower(coordinators, settings.cluster_tls, self.folder)
        self._is_open = not settings.access.authenticates
        self.has_keys = asyncio.Event()  # or needs none
        if (saved := self.follower.saved()) is not None or not coordinators:
            self.set_entries(saved or ())
        if saved is not None or not coordinators or self._is_open:
            self.has_keys.set()

    async def run(self, metrics_port: int, running: RunningRequests) -> None:
        """Follow the coordinator's changes, until cancelled. The port tells this gateway from others on its machine."""
        hello = admin_pb2.Subscriber(role="gateway", name=f"{socket.gethostname()}:{metrics_port}", is_open=self._is_open)
        await self.follower.run(hello, _GatewayConfigUser(self, running))

    def set_entries(self, entries: Sequence[admin_pb2.ConfigEntry]) -> None:
        """Replace the keys and tenants. Blocks."""
        self.tenants.distribute({entry.name: parse_settings(entry.settings_json) for entry in entries if entry.kind == TENANT})
        self.keys.replace((entry.name, entry.settings_json, entry.details_json) for entry in entries if entry.kind == KEY)


class _GatewayConfigUser:
    """Applies the coordinator's snapshots, and answers its queries about the running requests."""

    def __init__(self, access: ClusterAccess, running: RunningRequests) -> None:
        self._access = access
        self._running = running

    async def apply(self, entries: Sequence[admin_pb2.ConfigEntry]) -> None:
        await asyncio.to_thread(self._access.set_entries, entries)
        self._access.has_keys.set()

    def receipt(self) -> admin_pb2.ConfigReceipt:
        return admin_pb2.ConfigReceipt()

    async def answer(self, query: admin_pb2.WorkerQuery) -> admin_pb2.WorkerAnswer:
        if query.HasField("running"):
            return admin_pb2.WorkerAnswer(running=self._running.listed(query.running))
        if query.HasField("cancel"):
            return admin_pb2.WorkerAnswer(running=self._running.cancel(query.cancel))
        return admin_pb2.WorkerAnswer(problem="a gateway does not answer this query")

    def begin_change(self, model: str) -> None:
        """Ignore a turn, since a gateway runs no model."""
