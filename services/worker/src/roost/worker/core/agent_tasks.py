"""Learn which callers are in the middle of a task, and so are about to return. No IO, and no text is kept.

1. A request continues the idle conversation whose prompt it extends, which is recognised by checksums. A script sends unrelated prompts,
   so a request that follows its caller's last response at once also continues that one.
2. Each conversation learns how often it returns within a reload's time, separately after a tool call and after a plain answer. It starts
   as likely to after a tool call, and as unlikely otherwise. One or two returns, or two misses, change that. One whose
   tool has called another model is expected only briefly for a while, because such a call waits while the model is held.
3. A conversation counts as expected while it is likely to return, until that time has passed. Reports carry the counts to the schedulers.
"""

import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from roost.cluster.worker_state import AgentTasks

MAX_CONVERSATIONS: Final = 32  # per model; with more at a time, its request rate protects it
WEIGHT: Final = 0.4  # of the latest gap, in a conversation's averages
LIKELY: Final = 0.5
MATCHED_ODDS: Final = 0.2  # so that one quick return is enough: an agent that is evicted after each step seldom gets the same worker twice
TRUSTED: Final = 0.9  # a slow tool takes the odds below this, and 3 quick ones back
MAX_UNUSED_OFFERS: Final = 3  # after that many, the model's callers are taken for chats until one calls a tool
GAPS: Final = 4.0  # after a plain answer, or if not trusted, a conversation is expected for this many of its usual gaps
MIN_GAP_S: Final = 0.1  # a usual gap is at least this, since a busy machine delays any caller
SHARE_REQUESTS: Final = 16  # over which the share of expected requests is averaged
RESEND_S: Final = 2.0  # for a gateway to send a request again in another API
NESTED_STEPS: Final = 16  # for which a call to another model is remembered
NESTED_RETURN_S: Final = 1.0  # from the end of a call that a tool has made to the agent's next request
_MARK_BYTES: Final = 256
_CLOSING: Final = b' \t\r\n"]}'  # of JSON text, which the next prompt has further on


class TaskStep(NamedTuple):
    """What a request shows of its conversation: the prompt's bytes, whether it offers tools, and whether it has a tool's result."""

    prompt: bytes = b""
    offers_tools: bool = False
    has_tool_result: bool = False


PLAIN_STEP: Final = TaskStep()


class SwapCost(NamedTuple):
    """The seconds that an eviction costs a conversation, for the model and for its KV cache."""

    reload_s: float
    prefill_s: float


@dataclass(eq=False, slots=True)
class TrackedConversation:
    """What is known of one conversation. The checksums cover the last bytes before `length` in its prompt, and before half of that."""

    owner: tuple[str, str]  # the tenant and the caller
    tool_odds: float  # of a return in time after a tool call
    answer_odds: float = 0.0  # the same after a plain answer
    gap_s: float = 0.0  # the usual one of its returns in time
    length: int = 0
    end_checksum: int = 0
    middle_checksum: int = 0
    steps: int = 0
    first_at: float = 0.0  # when its first request was sent
    brief_until_step: int = 0  # it is expected only briefly before this step, because one of its tools has called another model
    is_matched: bool = False  # a later prompt has extended an earlier one, so it is no script
    priority: int = 0
    tokens: int = 0
    run_s: float = 0.0  # of its last response
    ended_at: float = math.inf  # infinite while it has a request
    calls_tool: bool = False  # its last response did, or its running one may
    has_called_tool: bool = False
    is_resent: bool = False  # it stands only for a request that is about to arrive again
    expected_until: float = -math.inf

    @property
    def has_nested_calls(self) -> bool:
        return self.steps < self.brief_until_step

    @property
    def is_likely_back(self) -> bool:
        return (self.tool_odds if self.calls_tool else self.answer_odds) >= LIKELY


@dataclass(slots=True)
class _ModelCallers:
    conversations: dict[TrackedConversation, None] = field(default_factory=dict)  # by their last arrival
    expected: dict[TrackedConversation, None] = field(default_factory=dict)  # may include some whose time has passed
    unused_offers: int = 0  # consecutive conversations that were offered tools and called none
    requests: int = 0
    return_share: float = 0.0


class TaskTracker:
    """Follows the conversations of each model, also while it is not loaded. `swap_cost` is given a model and a number of tokens."""

    def __init__(self, swap_cost: Callable[[str, int], SwapCost]) -> None:
        self._swap_cost = swap_cost
        self._models: dict[str, _ModelCallers] = {}

    def begin(self, model: str, owner: tuple[str, str], step: TaskStep, priority: int, sent_at: float) -> TrackedConversation:
        """Record a request that its caller sent at `sent_at`, and return its conversation. Follow it with `end`."""
        callers = self._models.get(model) or self._models.setdefault(model, _ModelCallers())
        if callers.expected:
            _forget_resent(callers, owner)
        conversation = _continued_by(callers, owner, step) or _script_of(callers, owner, sent_at)
        was_expected = False
        if conversation is None:
            conversation = TrackedConversation(owner, _first_tool_odds(callers, owner, sent_at) if step.offers_tools else 1.0)
            conversation.first_at = sent_at
        else:
            was_expected = sent_at <= conversation.expected_until
            self._learn(model, conversation, max(0.0, sent_at - conversation.ended_at))
        callers.requests += 1
        callers.return_share += (was_expected - callers.return_share) / min(callers.requests, SHARE_REQUESTS)

        _mark(conversation, step.prompt)
        conversation.steps += 1
        conversation.priority = priority
        conversation.ended_at = math.inf
        may_call = step.offers_tools and (conversation.has_called_tool or callers.unused_offers < MAX_UNUSED_OFFERS)
        conversation.calls_tool = may_call and conversation.tool_odds >= LIKELY
        _expect(callers, conversation, math.inf)
        _keep(callers, conversation)
        return conversation

    def end(self, model: str, conversation: TrackedConversation, now: float, *, run_s: float | None, calls_tool: bool, tokens: int) -> None:
        """Record the end of a request. `run_s` is None unless it got a whole response."""
        callers = self._models[model]
        if calls_tool:
            conversation.has_called_tool = True
            callers.unused_offers = 0
        elif conversation.calls_tool and not conversation.has_called_tool and run_s is not None:
            callers.unused_offers += 1
        conversation.ended_at = now
        conversation.run_s = run_s or 0.0
        conversation.calls_tool = calls_tool and run_s is not None
        conversation.tokens = tokens or conversation.tokens
        until = -math.inf
        if run_s is not None and conversation.is_likely_back:
            expected_s = self._quick_s(model, conversation)
            is_in_doubt = conversation.has_nested_calls or (conversation.tool_odds < TRUSTED and conversation.gap_s > 0)
            if is_in_doubt or not calls_tool:
                expected_s = min(expected_s, GAPS * max(MIN_GAP_S, conversation.gap_s))
            until = now + expected_s
        _expect(callers, conversation, until)

    def expect_resend(self, model: str, conversation: TrackedConversation, now: float) -> None:
        """End a request whose API the model's server lacks. Its gateway sends it again as a chat, which has another text."""
        callers = self._models[model]
        callers.conversations.pop(conversation, None)
        conversation.is_resent = True
        conversation.calls_tool = True
        conversation.expected_until = now + RESEND_S
        callers.expected[conversation] = None

    def tasks(self, model: str, now: float) -> tuple[AgentTasks | None, float]:
        """Return what to report of the model's callers, and when that changes unless one of them returns."""
        callers = self._models.get(model)
        if callers is None:
            return None, math.inf
        return_share = round(callers.return_share, 2)
        if callers.expected:
            callers.expected = {each: None for each in callers.expected if now < each.expected_until}
        if not (expected := callers.expected):
            return AgentTasks(return_share=return_share) if return_share else None, math.inf
        announced = sum([each.calls_tool for each in expected])
        priority = max([each.priority for each in expected])
        cost = self._swap_cost(model, sum([each.tokens for each in expected]) // len(expected))
        tasks = AgentTasks(announced, len(expected) - announced, priority, cost.reload_s, cost.prefill_s, return_share)
        return tasks, min([each.expected_until for each in expected])

    def unfinished(self, model: str, now: float) -> AgentTasks | None:
        """Return the model's tasks, or None if none of its callers is expected."""
        tasks, _ = self.tasks(model, now)
        return tasks if tasks is not None and (tasks.announced or tasks.inferred) else None

    def _quick_s(self, model: str, conversation: TrackedConversation) -> float:
        """Return the longest gap that is worth waiting through: as long as an eviction would cost."""
        cost = self._swap_cost(model, conversation.tokens)
        return cost.reload_s + cost.prefill_s

    def _has_waited_for_other_model(self, model: str, conversation: TrackedConversation, sent_at: float) -> bool:
        """Return whether the caller began a task on another model while its own was held, and returned as soon as that had ended."""
        held_until = conversation.ended_at + self._quick_s(model, conversation)
        others = [each for name, callers in self._models.items() if name != model for each in callers.conversations]
        within = [each for each in others if each.owner == conversation.owner and conversation.ended_at <= each.first_at <= held_until]
        return any(not each.calls_tool and 0 <= sent_at - each.ended_at <= NESTED_RETURN_S for each in within)

    def _learn(self, model: str, conversation: TrackedConversation, gap_s: float) -> None:
        is_quick = gap_s <= self._quick_s(model, conversation)
        if conversation.calls_tool:
            conversation.tool_odds += WEIGHT * (is_quick - conversation.tool_odds)
            if not is_quick and self._has_waited_for_other_model(model, conversation, conversation.ended_at + gap_s):
                conversation.brief_until_step = conversation.steps + NESTED_STEPS
        elif is_quick or conversation.is_likely_back:  # otherwise it may have been evicted, and gone on at another worker
            conversation.answer_odds += WEIGHT * (is_quick - conversation.answer_odds)
        if is_quick:
            usual_s = conversation.gap_s or gap_s
            conversation.gap_s = usual_s + WEIGHT * (gap_s - usual_s)


def _checksum(prompt: bytes, end: int) -> int:
    return zlib.crc32(prompt[max(0, end - _MARK_BYTES) : end])


def _length_of(prompt: bytes) -> int:
    tail = prompt[-_MARK_BYTES:]
    return len(prompt) - len(tail) + len(tail.rstrip(_CLOSING))


def _mark(conversation: TrackedConversation, prompt: bytes) -> None:
    length = conversation.length = _length_of(prompt) if prompt else 0
    if length:
        conversation.end_checksum = _checksum(prompt, length)
        conversation.middle_checksum = _checksum(prompt, length // 2)


def _continued_by(callers: _ModelCallers, owner: tuple[str, str], step: TaskStep) -> TrackedConversation | None:
    """Return the idle conversation that a prompt extends. Agents edit their last messages, so with a tool's result half is enough."""
    prompt = step.prompt
    if not prompt:
        return None
    length = _length_of(prompt)
    max_length = math.inf if step.has_tool_result else length
    shorter = [each for each in reversed(callers.conversations) if 0 < each.length < max_length]
    idle = [each for each in shorter if each.ended_at < math.inf and each.owner == owner]
    found = next((each for each in idle if each.length < length and each.end_checksum == _checksum(prompt, each.length)), None)
    if found is None and step.has_tool_result:
        found = next((each for each in idle if each.calls_tool and each.middle_checksum == _checksum(prompt, each.length // 2)), None)
    if found is not None and not found.is_matched:
        found.is_matched = True
        found.answer_odds = max(found.answer_odds, MATCHED_ODDS)
    return found


def _script_of(callers: _ModelCallers, owner: tuple[str, str], sent_at: float) -> TrackedConversation | None:
    """Return the caller's last conversation, if a request follows it within half of its response time. Independent requests rarely do."""
    for last in reversed(callers.conversations):
        if last.owner == owner:
            return last if not last.is_matched and last.ended_at <= sent_at <= last.ended_at + last.run_s / 2 else None
    return None


def _first_tool_odds(callers: _ModelCallers, owner: tuple[str, str], now: float) -> float:
    """Return the odds of a new conversation. They are low for a caller that uses tool calls only to get structured output."""
    past = [each for each in callers.conversations if each.owner == owner and each.ended_at <= now and each.expected_until <= now]
    with_tools = [each for each in past if each.calls_tool or each.steps > 1][-2:]
    never_returned = [each for each in with_tools if each.steps == 1]
    return WEIGHT if len(never_returned) == 2 else 1.0


def _expect(callers: _ModelCallers, conversation: TrackedConversation, until: float) -> None:
    if conversation.is_likely_back and until > -math.inf:
        conversation.expected_until = until
        callers.expected[conversation] = None
    else:
        conversation.expected_until = -math.inf
        callers.expected.pop(conversation, None)


def _forget_resent(callers: _ModelCallers, owner: tuple[str, str]) -> None:
    for each in callers.expected:
        if each.is_resent and each.owner == owner:
            del callers.expected[each]
            return


def _keep(callers: _ModelCallers, conversation: TrackedConversation) -> None:
    """Make a conversation the newest. In a full table, one-off requests go before conversations that have shown more."""
    kept = callers.conversations
    kept.pop(conversation, None)
    if len(kept) >= MAX_CONVERSATIONS:
        one_offs = (each for each in kept if each.steps == 1 and not each.calls_tool)
        del kept[next(one_offs, next(iter(kept)))]
    kept[conversation] = None
