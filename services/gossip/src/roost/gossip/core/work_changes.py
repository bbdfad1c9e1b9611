"""Decide which part of a model's work is gossiped, and when it has changed enough to be sent again.

The number of running requests travels in the load record, which is cheap. The batch's tokens follow from it and from the conversations,
which change only when one comes or goes. A short prefill would be over before its record arrived.
"""

from typing import Final

from roost.cluster.work import NO_WORK, UNMEASURED_SPEEDS, ModelWork, TypicalRequest
from roost.cluster.worker_state import ModelTiming

MIN_PREFILL_S: Final = 1.0
PREFILL_STEP: Final = 1.5
CONVERSATION_STEP: Final = 1.2
MIN_CONVERSATION_CHANGE: Final = 0.7  # less than one that comes, and more than one fades between its turns
PARALLEL_STEP: Final = 0.1
SPEED_STEP: Final = 1.1
TYPICAL_STEP: Final = 1.3
_NO_REQUESTS: Final = TypicalRequest()


def published_work(work: ModelWork | None) -> ModelWork | None:
    """Return a model's work in the form that is gossiped."""
    if work is None:
        return None
    prefill_s = round(work.prefill_s, 1) if work.prefill_s >= MIN_PREFILL_S else 0.0
    confirmed_wait_s = round(work.confirmed_wait_s, 1) if work.confirmed_wait_s >= MIN_PREFILL_S else 0.0
    return work._replace(prefill_s=prefill_s, batch_tokens=0, confirmed_wait_s=confirmed_wait_s)


def has_work_changed(published: ModelWork | None, work: ModelWork | None) -> bool:
    """Return whether other sidecars should learn of a model's new work."""
    before = published or NO_WORK
    after = work or NO_WORK
    if differs(before.prefill_s, after.prefill_s, PREFILL_STEP) or differs(before.cache_tokens, after.cache_tokens, CONVERSATION_STEP):
        return True
    has_new_share = abs(before.parallel_share - after.parallel_share) >= PARALLEL_STEP
    if has_new_share or differs(before.confirmed_wait_s, after.confirmed_wait_s, PREFILL_STEP):
        return True
    if not (before.conversation_tokens or after.conversation_tokens):  # short requests, which the load record counts
        return False
    if not (before.conversation_tokens and after.conversation_tokens):
        return True
    has_new_count = abs(after.conversations - before.conversations) >= MIN_CONVERSATION_CHANGE
    if has_new_count and differs(before.conversations, after.conversations, CONVERSATION_STEP):
        return True
    step = CONVERSATION_STEP if has_new_count else 2 * CONVERSATION_STEP - 1
    return differs(before.conversation_tokens, after.conversation_tokens, step)


def have_speeds_changed(published: ModelTiming, timing: ModelTiming) -> bool:
    """Return whether other sidecars should learn of a model's new speeds or typical request."""
    before = published.speeds or UNMEASURED_SPEEDS
    after = timing.speeds or UNMEASURED_SPEEDS
    was_typical = published.typical or _NO_REQUESTS
    typical = timing.typical or _NO_REQUESTS
    tokens = typical.prompt_tokens
    return (
        differs(before.prefill_s(0, tokens), after.prefill_s(0, tokens), SPEED_STEP)
        or differs(before.decode_s(1, tokens), after.decode_s(1, tokens), SPEED_STEP)
        or differs(was_typical.requests, typical.requests, 2.0)
        or differs(was_typical.prompt_tokens, tokens, TYPICAL_STEP)
        or differs(was_typical.answer_tokens, typical.answer_tokens, TYPICAL_STEP)
        or differs(was_typical.token_bytes, typical.token_bytes, SPEED_STEP)
        or differs(1.0 + was_typical.return_share, 1.0 + typical.return_share, SPEED_STEP)
    )


def differs(before: float, after: float, step: float) -> bool:
    """Return whether a value has grown or shrunk by more than the factor `step`."""
    return not before / step <= after <= before * step
