"""Remember how much KV cache a model's requests have needed lately. Times are monotonic seconds."""

from typing import Final, NamedTuple

from roost.worker.core.memory.options import NO_NEED, CacheNeed

# A need counts for this many of the model's restart times, so that shrinking and growing again takes a small share of the time.
FADE_RESTARTS: Final = 8
MIN_FADE_S: Final = 10.0
# The latest need counts longer, because its conversation may only be waiting for its user.
LATEST_RESTARTS: Final = 30
MIN_LATEST_S: Final = 60.0
MAX_NEEDS: Final = 32
MAX_STEPS: Final = 8  # of agents; short steps end more often, so a few latest ones would hide the long ones
NEXT_TURN_SHARE: Final = 0.25  # by which a conversation is expected to grow


class _PastNeed(NamedTuple):
    at: float
    tokens: int


class RecentDemand:
    """One model's recent needs. `waited_s` is how long its requests have waited for each other's cache since it last started."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        self.awaited_tokens = 0  # the cache that the longest of those waits was for; it does not fade while their responses go on
        self.outgrown_tokens = 0  # the context that has cut a response short since then
        self.peer_tokens = 0  # the largest cache of its model's replicas on other workers, as known before its load
        self.sized_tokens = 0  # the paged cache that it has last grown or shrunk to
        self._longest_wait_s = 0.0
        self._needs: list[_PastNeed] = []  # each is later and smaller than the one before
        self._agent_need = NO_NEED
        self._agent_at = 0.0
        self._agent_steps_s: tuple[float, ...] = ()

    def record(self, tokens: int, now: float) -> None:
        """Record that a request, or several that overlapped, needed `tokens`."""
        larger = [each for each in self._needs if each.tokens > tokens]
        self._needs = [*larger[: MAX_NEEDS - 1], _PastNeed(now, tokens)]

    def record_agent(self, need: CacheNeed, run_s: float, now: float) -> None:
        """Record the need and the duration of a request that was planned with space for a tool call."""
        steps_s = self._agent_steps_s
        if self._have_agents_left(max(steps_s, default=0.0), now - run_s):
            steps_s = ()
        self._agent_steps_s = (*steps_s, run_s)[-MAX_STEPS:]
        self._agent_need = CacheNeed(likely=need.likely, spare=need.spare)
        self._agent_at = now

    def record_wait(self, tokens: int, seconds: float) -> None:
        """Record that a request has waited because the cache had fewer than `tokens`."""
        self.waited_s += seconds
        if seconds >= self._longest_wait_s:
            self._longest_wait_s = seconds
            self.awaited_tokens = tokens

    def forget_waits(self) -> None:
        self.awaited_tokens = 0
        self.waited_s = 0.0
        self._longest_wait_s = 0.0

    def tokens(self, now: float, restart_s: float) -> int:
        """Return the largest need that has not faded, with space for its next turn."""
        if not self._needs:
            return 0
        latest = self._needs[-1]
        if _has_expired(latest.at, now, restart_s):
            return 0
        fade_s = max(MIN_FADE_S, FADE_RESTARTS * restart_s)
        self._needs = [each for each in self._needs if each is latest or now - each.at <= fade_s]
        return round((1 + NEXT_TURN_SHARE) * self._needs[0].tokens)

    def agent_need(self, now: float, restart_s: float) -> CacheNeed:
        """Return the need of the latest agent's request, unless it has faded."""
        return NO_NEED if _has_expired(self._agent_at, now, restart_s) else self._agent_need

    def agent_step_s(self, now: float) -> float:
        """Return how long its agents' longer requests have run lately, or 0. One long request among short ones does not count."""
        longest_two = sorted(self._agent_steps_s)[-2:]
        step_s = min(longest_two, default=0.0)
        return 0.0 if self._have_agents_left(step_s, now) else step_s

    def latest_agent_step_s(self, now: float) -> float:
        """Like `agent_step_s`, but no longer than the latest two requests."""
        return min(self.agent_step_s(now), max(self._agent_steps_s[-2:], default=0.0))

    def _have_agents_left(self, step_s: float, now: float) -> bool:
        return now - self._agent_at > MIN_LATEST_S + 2 * step_s


def _has_expired(at: float, now: float, restart_s: float) -> bool:
    return now - at > max(MIN_LATEST_S, LATEST_RESTARTS * restart_s)
