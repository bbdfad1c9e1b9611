"""Finish a stopping worker's requests, so that a planned stop cuts no response.

1. All requests get `move_after_s` to finish here.
2. Those that can be resumed then migrate, as soon as other workers can serve their models.
3. The others, such as a sampled response with tools, run until `finish_s`.
"""

import time
from typing import Final

from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.transfer import ListPeers, models_served_by
from roost.worker.execution.restart import MIGRATION_TIMEOUT_S
from roost.worker.execution.runtime import Runtime
from roost.worker.tasks import wait_at_most

RECHECK_S: Final = 2.0  # between looks for other workers

log = get_logger()


async def finish_requests(runtime: Runtime, list_peers: ListPeers, *, move_after_s: float, finish_s: float) -> None:
    """Accept no more requests, and return once the accepted ones have ended or moved, or shortly after `finish_s`."""
    slots = runtime.core.slots
    deadline = time.monotonic() + finish_s
    runtime.begin_stop(finish_s)  # the links report this immediately
    log.info("draining", unfinished=slots.unfinished, timeout_s=move_after_s)
    await wait_at_most(move_after_s, runtime.wait_idle())
    if slots.unfinished and finish_s > move_after_s:
        log.info("finishing_requests", unfinished=slots.unfinished, timeout_s=finish_s, hint="a second signal ends them now")
        await wait_at_most(deadline - time.monotonic(), _move_when_possible(runtime, list_peers))
    await wait_at_most(deadline + MIGRATION_TIMEOUT_S - time.monotonic(), runtime.wait_idle())
    if slots.unfinished:  # they end when the server stops
        log.warning("drain_timed_out", unfinished=slots.unfinished)


async def _move_when_possible(runtime: Runtime, list_peers: ListPeers) -> None:
    while runtime.core.slots.unfinished:
        serving = [report for report in (await list_peers()).values() if not report.draining]
        runtime.core.migrate_to({name for report in serving for name in models_served_by(report)})
        await wait_at_most(RECHECK_S, runtime.wait_idle())
