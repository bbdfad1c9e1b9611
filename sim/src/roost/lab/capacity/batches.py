"""Replay a batching server's requests by their tokens. Their recorded times include the delay by each other, which a change would alter.

Records name no conversation. A request is taken to continue the earlier one whose length its `cached_tokens` match.
"""

import bisect
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.cluster.worker_state import WorkerState
from roost.sim.batching.server import BatchingServer
from roost.v1.records_pb2 import RecordedRequest

MATCH_TOKENS: Final = 256  # a server caches whole blocks, of up to this size
MAX_OPEN_CONVERSATIONS: Final = 10_000
MATCH_SHARE: Final = 0.1  # of the cached tokens, by which a length may differ if none matches
MAX_COMPARED: Final = 50  # shorter and longer requests
MAX_OVERESTIMATE: Final = 1.25  # of the recorded times, beyond which the speeds do not describe the requests
UNBOUNDED_CACHE_TOKENS: Final = 10_000_000


class Turn(NamedTuple):
    """A request as it is replayed. `prompt_tokens` leaves out a cached prefix that other conversations share."""

    conversation: int
    prompt_tokens: int
    cached_tokens: int


class _Ended(NamedTuple):
    tokens: int  # of its prompt and response
    prompt_tokens: int
    conversation: int
    shared_tokens: int
    position: int  # among the requests
    worker: str


def server_of(model: str, requests: Sequence[RecordedRequest], workers: Sequence[WorkerState]) -> BatchingServer | None:
    """Return a server with the mean of the workers' measured speeds, or None if there are none that fit the model's served requests."""
    reported = [worker.timings[model].speeds for worker in workers if model in worker.timings]
    measured = [speeds for speeds in reported if speeds is not None and speeds.token_s and speeds.step_s]
    if not measured:
        return None
    token_s, attend_s, step_s, read_s = map(statistics.fmean, zip(*measured, strict=True))
    works = [worker.models[model].work for worker in workers if model in worker.models]
    cache_tokens = max([work.cache_tokens for work in works if work is not None], default=0) or UNBOUNDED_CACHE_TOKENS
    longest_tokens = max([each.prompt_tokens + each.output_tokens for each in requests], default=0)
    server = BatchingServer(
        cache_tokens=max(cache_tokens, longest_tokens + MATCH_TOKENS),
        step_s=max(0.0, step_s - token_s),
        token_s=token_s,
        attend_s=attend_s,
        read_s=read_s,
    )
    served = [each for each in requests if each.outcome == "ok"]
    predicted_s = math.fsum([server.lone_s(each.prompt_tokens, each.cached_tokens, each.output_tokens) for each in served])
    recorded_s = math.fsum([each.prefill_s + each.decode_s for each in served])
    return server if 0 < predicted_s <= MAX_OVERESTIMATE * recorded_s else None


def turns_of(requests: Sequence[RecordedRequest]) -> list[Turn]:
    """Link one model's requests, which are in order of arrival, into conversations."""
    ended: list[_Ended] = []  # each conversation's last request, shortest first
    numbers = itertools.count(1)
    turns = []
    for request in requests:
        cached_tokens = min(request.cached_tokens, request.prompt_tokens)
        earlier = _earlier_turn(ended, request) if cached_tokens else None
        if earlier is not None:
            del ended[bisect.bisect_left(ended, earlier)]
            conversation = earlier.conversation
            shared_tokens = min(earlier.shared_tokens, cached_tokens)
        else:
            conversation = next(numbers)
            shared_tokens = cached_tokens
        turns.append(Turn(conversation, request.prompt_tokens - shared_tokens, cached_tokens - shared_tokens))
        tokens = request.prompt_tokens + request.output_tokens
        bisect.insort(ended, _Ended(tokens, request.prompt_tokens, conversation, shared_tokens, len(turns), request.worker))
        if len(ended) > MAX_OPEN_CONVERSATIONS:
            ended = [each for each in ended if each.position > len(turns) - MAX_OPEN_CONVERSATIONS // 2]
    return turns


def _earlier_turn(ended: Sequence[_Ended], request: RecordedRequest) -> _Ended | None:
    """Return the request that has most likely left the cached tokens: its prompt, and maybe its response. None if no length is near."""
    cached_tokens = request.cached_tokens
    at = bisect.bisect_left(ended, (cached_tokens,))
    near = []
    for each in ended[max(0, at - MAX_COMPARED) : at + MAX_COMPARED]:
        gap = min(abs(each.prompt_tokens - cached_tokens), abs(each.tokens - cached_tokens))
        if gap <= MATCH_SHARE * cached_tokens:
            near.append((gap > MATCH_TOKENS, each.worker != request.worker, gap // MATCH_TOKENS, -each.position, each))
    return min(near)[-1] if near else None


def batch_delays(requests: Sequence[RecordedRequest], server: BatchingServer) -> list[float]:
    """Return the time that each of a model's served requests lost to others in its server. One that ran alone lost none."""
    spans = defaultdict[str, list[tuple[float, float, int]]](list)
    for number, each in enumerate(requests):
        began = each.at + each.queued_s + each.load_s
        spans[each.worker].append((began, began + each.prefill_s + each.decode_s, number))
    delays = [0.0] * len(requests)
    for of_worker in spans.values():
        of_worker.sort()
        busy_until = -math.inf
        for (began, ended, number), (next_began, _, _) in itertools.pairwise([*of_worker, (math.inf, math.inf, 0)]):
            if began < busy_until or next_began < ended:
                each = requests[number]
                delays[number] = max(0.0, ended - began - server.lone_s(each.prompt_tokens, each.cached_tokens, each.output_tokens))
            busy_until = max(busy_until, ended)
    return delays
