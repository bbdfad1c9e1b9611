"""Run a gossip sidecar until SIGINT, SIGTERM or the `Gossip.Leave` RPC. SIGHUP reloads the list of models."""

import asyncio
import os
import sys

from roost.infra.process.early_signals import prepare_service

prepare_service()

from roost.gossip.app import sidecar
from roost.gossip.settings import GossipSettings
from roost.infra.process.lifecycle import Signals, freeze_after_start, reloading, run
from roost.infra.settings import command_line, read_settings, warn_of_misspelt
from roost.infra.telemetry.logs import configure, get_logger

DESCRIPTION = """Run a gossip sidecar, which schedules requests without a coordinator. It publishes its worker's state to the other
sidecars and routes requests from its own view of the cluster. Clients and operators use the same API as with a coordinator. Every flag can
also be set by an environment variable; flags take precedence."""


def main() -> int:
    settings = read_settings(GossipSettings, command_line(GossipSettings, sys.argv[1:], "python -m roost.gossip", DESCRIPTION))
    configure("gossip", verbose=settings.verbose, log_format=settings.log_format, log_file=settings.log_file)
    warn_of_misspelt(GossipSettings, os.environ)

    async def serve(signals: Signals) -> None:
        log = get_logger()
        async with sidecar(settings) as running, reloading(signals.hangup, running.reload, running.reload.is_due):
            freeze_after_start()
            log.info(
                "sidecar_started",
                node_id=running.node_id,
                port=running.port,
                grpc_port=running.grpc_port,
                metrics_port=running.metrics_port,
                cluster=settings.cluster,
                encrypted=settings.key_file is not None,
            )
            await _wait_for_any(signals.stop, running.left)
            log.info("sidecar_stopping")
        log.info("sidecar_stopped")

    return run(serve)


async def _wait_for_any(*events: asyncio.Event) -> None:
    waits = [asyncio.ensure_future(event.wait()) for event in events]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()


if __name__ == "__main__":
    sys.exit(main())
