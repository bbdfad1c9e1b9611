"""Run a coordinator until SIGINT or SIGTERM (`python -m roost.coordinator`). SIGHUP reloads the catalogue."""

import os
import sys

from roost.infra.process.early_signals import prepare_service

prepare_service()

from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.infra.process.lifecycle import Signals, freeze_after_start, reloading, run
from roost.infra.settings import command_line, read_settings, warn_of_misspelt
from roost.infra.telemetry.logs import configure, get_logger

DESCRIPTION = """Route inference requests to a worker that already has the model loaded. Workers connect and report their state;
clients request a worker for each inference. Each flag has an environment variable; flags take precedence."""


def main() -> int:
    settings = read_settings(
        CoordinatorSettings, command_line(CoordinatorSettings, sys.argv[1:], "python -m roost.coordinator", DESCRIPTION)
    )
    configure("coordinator", verbose=settings.verbose, log_format=settings.log_format, log_file=settings.log_file)
    warn_of_misspelt(CoordinatorSettings, os.environ)

    async def serve(signals: Signals) -> None:
        log = get_logger()
        async with coordinator(settings) as running, reloading(signals.hangup, running.reload, running.reload.is_due):
            freeze_after_start()
            log.info(
                "coordinator_started", host=settings.host, port=running.port, metrics_port=running.metrics_port, policy=settings.policy
            )
            await signals.stop.wait()
            log.info("coordinator_stopping")
        log.info("coordinator_stopped")

    return run(serve)


if __name__ == "__main__":
    sys.exit(main())
