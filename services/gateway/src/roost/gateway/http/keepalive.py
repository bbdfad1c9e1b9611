"""Build the gateway's additions to a response: SSE keep-alive comments, and headers that name the serving worker."""

from typing import Final
from urllib.parse import quote

from roost.client import Decision
from roost.cluster.sizes import format_size
from roost.flow.stream_events import Phase, Progress
from roost.gateway.http.call import RawHeaders

# A comment starts the stream with status 200, so the first heartbeats (1 per second) are skipped: a rejection keeps its own status.
QUIET_HEARTBEATS: Final = 3
OVERLONG_QUIET_S: Final = 50.0  # proxies usually wait 60 s
MIN_OVERLONG_BYTES: Final = 4096
TOKEN_BYTES: Final = 3.5  # as in source code; prose has more
HEARTBEAT_S: Final = 1.0
CATCHING_UP: Final = b": running the request again after a failover\n\n"
_WORKER: Final = b"x-roost-worker"
MODEL_HEADER: Final = b"x-roost-model"
_PHASES: Final = {Phase.LOADING: "loading", Phase.QUEUED: "waiting for", Phase.PREFILL: "reading the prompt for", Phase.DECODE: "running"}


def may_be_overlong(body: bytes, context_tokens: int) -> bool:
    """Return whether a request's text probably exceeds a context. Only the model's server can tell, and agents compact at its status."""
    characters = len(body) - 5 * body.count(b"\\u")  # JSON may spend 6 bytes on one
    return 0 < context_tokens * TOKEN_BYTES < characters and b";base64," not in body and b'"base64"' not in body


def keepalive_comment(progress: Progress, model: str, heartbeats: int) -> bytes:
    """Return an SSE comment that keeps a waiting stream alive through proxies, or b"" during the first seconds of the wait."""
    if heartbeats < QUIET_HEARTBEATS:
        return b""
    eta = f", ready in {progress.eta_s:.0f} s" if progress.eta_s >= 1 else ""
    if 0 < progress.fetch_total_bytes <= progress.fetched_bytes:
        return f": verifying or converting {model}\n\n".encode()
    if progress.fetched_bytes or progress.fetch_total_bytes:
        total = f" of {format_size(progress.fetch_total_bytes)}" if progress.fetch_total_bytes else ""
        return f": fetching {model}, {format_size(progress.fetched_bytes)}{total}{eta}\n\n".encode()
    ahead = f", {progress.ahead} ahead" if progress.ahead else ""
    return f": {_PHASES.get(progress.phase, 'working on')} {model}{ahead}{eta}\n\n".encode()


def stream_headers(routing: RawHeaders, first_part: bytes) -> RawHeaders:
    """Return the `worker_headers` of a stream. One that starts with a keep-alive comment names no worker or model, as that may change."""
    return [header for header in routing if header[0] not in (_WORKER, MODEL_HEADER)] if first_part.startswith(b":") else routing


def worker_headers(decision: Decision) -> RawHeaders:
    """Return the response headers that name the chosen worker, the scheduler's action and, for a group, the chosen model."""
    headers = [(_WORKER, decision.worker_id.encode("latin-1", "replace")), (b"x-roost-action", decision.action.value.encode())]
    return [*headers, (MODEL_HEADER, quote(decision.model, safe="/:@+").encode())] if decision.model else headers
