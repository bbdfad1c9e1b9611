"""`python -m roost.gateway`: run a gateway until SIGINT or SIGTERM."""

import os
import sys

from roost.infra.process.early_signals import prepare_service

prepare_service()

import uvloop

from roost.gateway.app import gateway
from roost.gateway.settings import GatewaySettings
from roost.infra.process.lifecycle import Signals, freeze_after_start, run
from roost.infra.settings import command_line, read_settings, warn_of_misspelt
from roost.infra.telemetry.logs import configure, get_logger

DESCRIPTION = """Serve the OpenAI HTTP API and gRPC in front of a Roost cluster. Any number of gateways can run behind a
load balancer. Every flag can also be set in the environment; flags take precedence."""


def main() -> int:
    settings = read_settings(GatewaySettings, command_line(GatewaySettings, sys.argv[1:], "python -m roost.gateway", DESCRIPTION))
    configure("gateway", verbose=settings.verbose, log_format=settings.log_format, log_file=settings.log_file)
    warn_of_misspelt(GatewaySettings, os.environ)

    async def serve(signals: Signals) -> None:
        log = get_logger()
        async with gateway(settings) as running:
            freeze_after_start()
            log.info(
                "gateway_started", host=settings.host, http_port=running.http_port, port=running.port, metrics_port=running.metrics_port,
                cluster=settings.cluster,
            )  # fmt: skip
            if settings.requires_keys:
                log.info("keys_required", first_key="roost api-keys create NAME")
            await signals.stop.wait()
            log.info("gateway_stopping")
        log.info("gateway_stopped")

    return run(serve, loop_factory=uvloop.new_event_loop)


if __name__ == "__main__":
    sys.exit(main())
