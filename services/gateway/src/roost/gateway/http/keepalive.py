"""What the gateway adds to a response of its own: comments that keep a waiting stream alive, and headers that name the worker. Pure."""

from __future__ import annotations

from typing import Final

from roost.client import Decision, Phase, Progress
from roost.gateway.http.call import RawHeaders

# A comment starts the stream with status 200, so the first heartbeats (1 per second) are skipped: a rejection keeps its own status.
QUIET_HEARTBEATS: Final = 3
_PHASES: Final = {Phase.LOADING: "loading", Phase.QUEUED: "waiting for", Phase.PREFILL: "reading the prompt for", Phase.DECODE: "running"}


def keepalive_comment(progress: Progress, model: str, heartbeats: int) -> bytes:
    """Return a server-sent comment, which clients skip and proxies count as traffic. Return nothing for the first heartbeats."""
    if heartbeats < QUIET_HEARTBEATS:
        return b""
    eta = f", ready in {progress.eta_s:.0f} s" if progress.eta_s >= 1 else ""
    ahead = f", {progress.ahead} ahead" if progress.ahead else ""
    return f": {_PHASES.get(progress.phase, 'working on')} {model}{ahead}{eta}\n\n".encode()


def worker_headers(decision: Decision) -> RawHeaders:
    """Return the headers that name the worker and the scheduler's action."""
    return [(b"x-roost-worker", decision.worker_id.encode("latin-1", "replace")), (b"x-roost-action", decision.action.value.encode())]
