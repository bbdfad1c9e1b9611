"""The terms of the price that come from the work on a worker's server, in seconds. Each is a function of one `Prospect`.

| term             | who waits             | for                                                        |
| `ahead_s`        | the request           | the prefills before it, and space in the KV cache          |
| `prefill_s`      | the request           | the uncached part of its prompt                            |
| `answer_s`       | the request           | its response, in a batch with the others                   |
| `batch_s`        | the running requests  | its prefill, and the steps that it makes longer            |
| `displacement_s` | resting conversations | their prefill, if it pushes them out of the cache          |
| `later_turns_s`  | its next turns        | this worker's speed, and its other conversations           |
| `reuse_s`        | later requests (gain) | a shared prefix or a session that is then on this worker   |
"""

from typing import NamedTuple

from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest
from roost.scheduler.tuning.values import Tuning


class Prospect(NamedTuple):
    """One request on one worker.

    - `work`: the server's, with the requests that are on their way to it. `running` counts those on its device that it would slow.
    - `cached_tokens` need no prefill there, which saves `saved_s`. With `is_resident`, they are the request's own conversation.
    - `shared_tokens`: the start of the prompt, from which `sharers` earlier requests have gone their own way.
    - `return_share`: the chance that the conversation goes on.
    """

    speeds: ServerSpeeds
    typical: TypicalRequest
    work: ModelWork
    running: float
    prompt_tokens: float
    answer_tokens: float
    return_share: float
    cached_tokens: float
    saved_s: float
    is_resident: bool
    shared_tokens: float
    sharers: int
    is_sessions_replica: bool


def queued_share(work: ModelWork) -> float:
    """Return how far a server's requests delay each other: 1.0 if it takes them in order, and 0.0 for a provider."""
    return 1.0 - work.parallel_share if work.parallel_share < 1.0 else 0.0


def ahead_s(prospect: Prospect) -> float:
    """Return the wait inside the server. If the batch leaves too little KV cache, some of its requests must end first."""
    work = prospect.work
    missing_tokens = work.batch_tokens + prospect.prompt_tokens - work.cache_tokens
    if not (work.cache_tokens and work.batch_tokens) or missing_tokens <= 0:
        return work.prefill_s
    full_batch_s = prospect.typical.answer_tokens * prospect.speeds.decode_s(1, min(work.batch_tokens, work.cache_tokens))
    return work.prefill_s + full_batch_s * missing_tokens / work.cache_tokens


def prefill_s(prospect: Prospect) -> float:
    """Return the time of the request's own prefill."""
    return max(0.0, prospect.speeds.prefill_s(0.0, prospect.prompt_tokens) - prospect.saved_s)


def answer_s(prospect: Prospect) -> float:
    """Return the time to decode a typical response. Each step reads the whole batch."""
    batch_tokens = queued_share(prospect.work) * prospect.work.batch_tokens + prospect.prompt_tokens
    return prospect.answer_tokens * prospect.speeds.decode_s(prospect.running + 1, batch_tokens)


def batch_s(prospect: Prospect, own_prefill_s: float, tuning: Tuning) -> float:
    """Return the delay to the running requests. They stall during the prefill, and then share longer steps for a while.

    Resting conversations that return during the prefill wait for it too.
    """
    speeds = prospect.speeds
    longer_step_s = speeds.token_s + speeds.read_s * prospect.prompt_tokens
    resting = max(0.0, queued_share(prospect.work) * prospect.work.conversations - prospect.running - prospect.is_resident)
    stalled = prospect.running + tuning.stall_share * prospect.typical.return_share * resting
    return stalled * own_prefill_s + prospect.running * tuning.remaining_share * prospect.answer_tokens * longer_step_s


def displacement_s(prospect: Prospect, tuning: Tuning) -> float:
    """Return the expected prefill of the tokens that the request pushes out of the cache.

    A cache is always full of old tokens. They are the likelier to be needed again, the more of it the returning conversations fill.
    """
    work = prospect.work
    others = work.conversations - prospect.is_resident
    if not work.cache_tokens or others <= 0:
        return 0.0
    added_tokens = prospect.prompt_tokens - prospect.cached_tokens + prospect.answer_tokens
    needed_tokens = prospect.typical.return_share * work.conversation_tokens + added_tokens
    displaced_tokens = min(added_tokens, work.conversation_tokens * others / work.conversations)
    token_s = prospect.speeds.token_s + prospect.speeds.attend_s * prospect.typical.prompt_tokens / 2
    fill = min(1.0, needed_tokens / work.cache_tokens)
    return tuning.displacement_weight * displaced_tokens * token_s * fill * fill


def later_turns_s(prospect: Prospect, tuning: Tuning) -> float:
    """Return the time of the conversation's next turns, which will stay with its cache, and their delay to its neighbours."""
    speeds, typical, work = prospect.speeds, prospect.typical, prospect.work
    neighbours = work.conversations
    neighbour_tokens = float(work.conversation_tokens)
    if prospect.is_resident:
        neighbours = max(0.0, neighbours - 1.0)
        neighbour_tokens = max(0.0, neighbour_tokens - prospect.prompt_tokens)
    turn_prefill_s = typical.turn_tokens * (speeds.token_s + speeds.attend_s * prospect.prompt_tokens)
    lone_turn_s = turn_prefill_s + typical.answer_tokens * speeds.decode_s(1, prospect.prompt_tokens)
    # Two turns that overlap wait for each other's prefill, and read each other's tokens in every step.
    read_tokens = neighbours * prospect.prompt_tokens + neighbour_tokens
    overlap_s = 2.0 * neighbours * turn_prefill_s + typical.answer_tokens * speeds.read_s * read_tokens
    turns = tuning.later_turns_weight * prospect.return_share
    return turns * (lone_turn_s + tuning.overlap_share * typical.return_share * queued_share(work) * overlap_s)


def reuse_s(prospect: Prospect, tuning: Tuning) -> float:
    """Return what later requests gain. The more requests have shared a prefix, the more will, and the less of it is this one's to pay."""
    gain_s = 0.0
    if prospect.shared_tokens > prospect.cached_tokens:
        shared_s = prospect.speeds.prefill_s(prospect.cached_tokens, prospect.shared_tokens)
        gain_s = shared_s * (1.0 - (prospect.sharers + 1) ** -tuning.sharing_factor)
    if prospect.is_sessions_replica:  # it may have a cache that no hash shows
        gain_s += tuning.session_share * prospect.answer_tokens * prospect.speeds.step_s
    if prospect.is_sessions_replica or (prospect.is_resident and prospect.cached_tokens):  # a smaller difference between prices is noise
        gain_s = max(gain_s, tuning.lookahead_s)
    return gain_s
