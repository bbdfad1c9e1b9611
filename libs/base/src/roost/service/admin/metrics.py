"""Metrics of commands to workers, shared by the coordinator and the gossip sidecar."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter

from roost.cluster.errors import RoostError


class CommandMetrics:
    """Counts commands by type and result."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._commands = Counter("roost_commands", "Commands to workers, by type and result.", ["command", "result"], registry=registry)

    def record_command(self, command: str, outcome: object) -> None:
        """Count a finished command. `outcome` is a RoostError if the command failed."""
        self._commands.labels(command, outcome.reason.lower() if isinstance(outcome, RoostError) else "ok").inc()
