"""Limits shared by clients and servers."""

from typing import Final

MAX_PROMPT_BYTES: Final = 8 * 1024 * 1024  # half of the gRPC message limit
GENERATION_ID_BYTES: Final = 16
MAX_STATE_BYTES: Final = 512 * 1024 * 1024  # KV cache of one migrated generation: 4,000 tokens of an 8B model
MAX_WAITED_S: Final = 86_400.0  # 1 day; a request has aged to the top priority long before
MAX_SIDECARS: Final = 64  # fallback schedulers that a client remembers; more would not improve availability
HALF_OPEN_AFTER: Final = 2  # consecutive failed calls, before a worker is avoided; a single failure may be the request's fault
# The attempts during which a queued request may be re-routed. In a burst several requests race for one free slot; with only 1 attempt, the
# losers waited next to idle workers.
REROUTE_ATTEMPTS: Final = range(1, 5)  # excludes 0: a client that does not count attempts could loop forever
URGENT_REROUTE_ATTEMPTS: Final = range(1, 13)  # the same for a request that waits for an overdue load, or a displaced replica
