"""Weighted fair sharing between tenants: the tenant with the least usage per weight goes next.

This is start-time fair queueing (Goyal, Vin, Cheng, SIGCOMM 1996, section 2). It gives the same shares as deficit round robin. Unlike that,
it can name the next tenant without changing state, and charge a request after it is placed.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from roost.cluster.decision import Tenant
from roost.cluster.errors import TenantLimit
from roost.cluster.names import PRIORITIES

MAX_ACCOUNTS: Final = 1_000  # beyond this, accounts at or below the virtual time are dropped, which does not affect ordering
RETRY_S: Final = 1.0  # retry hint for a tenant at its queue limit
OUTNUMBER_RATIO, OUTNUMBER_MARGIN = 4, 8  # a ratio and a margin that tenants with equal traffic rarely reach


class TenantTurns:
    """Lets tenants take turns, each as often as its weight says. One that has been away has saved up nothing."""

    def __init__(self) -> None:
        self._clock = 0.0
        self._next: dict[str, float] = {}

    def rank(self, tenant: Tenant) -> float:
        """Return the tenant's place. The lowest goes next."""
        return max(self._clock, self._next.get(tenant.name, 0.0))

    def charge(self, tenant: Tenant) -> None:
        """Record that the tenant has had a turn."""
        self._clock = self.rank(tenant)
        self._next = {name: at for name, at in self._next.items() if at > self._clock}
        self._next[tenant.name] = self._clock + 1.0 / tenant.weight


class Account(NamedTuple):
    """A tenant's fair-queueing record: the worker seconds that it used, divided by its weight, and when it was last served."""

    usage_s: float
    served_at: float


class SharesSnapshot(NamedTuple):
    """The saved state of fair queueing. `accounts` lists (tenant name, weighted usage, time last served)."""

    virtual_time_s: float = 0.0
    accounts: tuple[tuple[str, float, float], ...] = ()


EMPTY_SHARES: Final = SharesSnapshot()

FairShareKey = tuple[int, float, float]
"""A sort key for requests of different tenants; the smallest goes next."""


def served_meanwhile(requests: int, tenant: Tenant, others: Iterable[tuple[Tenant, int]]) -> int:
    """Estimate how many requests from other tenants are served, under fair queueing, while this tenant waits.

    `requests` is how many of this tenant's own requests are served in that time. `others` lists each other tenant with its queue length.
    """
    return sum(min(queued, int(requests * (other.weight / tenant.weight))) for other, queued in others)


class QueueHead(NamedTuple):
    """The next request of the queue `name`."""

    name: str
    priority: int
    since: float


class Shares:
    """Tracks each tenant's worker time and number of queued requests, for weighted fair queueing.

    An idle tenant cannot save up credit: its usage is raised to the virtual time, a minimum that applies to all tenants and never
    decreases.
    """

    def __init__(self) -> None:
        self._accounts: dict[str, Account] = {}
        self._virtual_time_s = 0.0
        self._waiting: Counter[str] = Counter()

    @property
    def is_contended(self) -> bool:
        """Whether more than one tenant has queued requests."""
        return len(self._waiting) > 1

    @property
    def has_several_tenants(self) -> bool:
        """Whether requests of more than one tenant have been placed."""
        return len(self._accounts) > 1

    def on_enqueued(self, tenant: Tenant) -> None:
        """Count a newly queued request of the tenant."""
        self._waiting[tenant.name] += 1

    def on_dequeued(self, tenant: Tenant) -> None:
        """Count a request of the tenant as no longer queued."""
        self._waiting[tenant.name] -= 1
        if not self._waiting[tenant.name]:
            del self._waiting[tenant.name]

    def check_may_wait(self, tenant: Tenant) -> None:
        """Raise TenantLimit if the tenant has reached its limit of queued requests."""
        if 0 < tenant.max_queued <= self._waiting[tenant.name]:
            raise TenantLimit(tenant.name, f"{tenant.max_queued} requests in the queue", "waiting", RETRY_S)

    def is_below_queue_share(self, tenant: Tenant, capacity: int) -> bool:
        """Return whether the tenant uses less than an equal share of the queue's `capacity`. If so, it may join even a full queue."""
        tenants = len(self._waiting) + (tenant.name not in self._waiting)
        return tenants > 1 and self._waiting[tenant.name] * tenants < capacity

    def is_outnumbered(self, tenant: Tenant) -> bool:
        """Return whether some other tenant has far more requests queued than this one."""
        return max(self._waiting.values(), default=0) >= OUTNUMBER_RATIO * self._waiting[tenant.name] + OUTNUMBER_MARGIN

    def charge(self, tenant: Tenant, seconds: float, now: float) -> None:
        """Add `seconds` of worker time to the tenant's fair-share usage, for one of its requests or a model load that it caused."""
        account = self._accounts.get(tenant.name)
        if account is not None:
            self._virtual_time_s = max(self._virtual_time_s, account.usage_s)
        if len(self._accounts) >= MAX_ACCOUNTS:
            self._accounts = {name: each for name, each in self._accounts.items() if each.usage_s > self._virtual_time_s}
        self._accounts[tenant.name] = Account(self._virtual_time_s + seconds / tenant.weight, now)

    def correct(self, tenant: Tenant, seconds: float) -> None:
        """Adjust the tenant's recorded usage by `seconds`, which may be negative, to correct an earlier estimate."""
        account = self._accounts.get(tenant.name)
        if account is not None:
            self._accounts[tenant.name] = Account(account.usage_s + seconds / tenant.weight, account.served_at)

    def sort_key(self, name: str, priority: int, since: float, now: float, *, aging_s: float) -> FairShareKey:
        """Return a tenant's sort key for fair queueing: highest request priority first, then lowest usage, then earliest arrival.

        Priority rises by 1 for every `aging_s` seconds of waiting. This clock restarts whenever the tenant is served, so that a long queue
        gives a tenant no advantage.
        """
        account = self._accounts.get(name)
        unserved_s = now - since if account is None else min(now - since, now - account.served_at)
        return -min(PRIORITIES - 1, priority + int(unserved_s / aging_s)), self._usage_s(name), since

    def in_turns(self, heads: Sequence[QueueHead], now: float, *, aging_s: float) -> list[int]:
        """Return the indexes of several queues in serving order.

        Priorities age steadily, and equal ones take turns by `sort_key`. So does a lower one that has aged past a higher one.
        """
        by_turn = sorted(range(len(heads)), key=lambda at: self.sort_key(*heads[at], now, aging_s=aging_s))
        priorities = {head.priority for head in heads}
        if len(priorities) < 2:
            return by_turn
        aged = [min(PRIORITIES - 1, head.priority + (now - head.since) / aging_s) for head in heads]
        equals = {priority: iter([at for at in by_turn if heads[at].priority == priority]) for priority in priorities}
        order = [next(equals[heads[at].priority]) for at in sorted(by_turn, key=lambda at: -aged[at])]
        passed = next((at for at in order if heads[at].priority > heads[order[0]].priority), None)
        if passed is not None and self._usage_s(heads[passed].name) < self._usage_s(heads[order[0]].name):
            order.remove(passed)
            order.insert(0, passed)
        return order

    def _usage_s(self, name: str) -> float:
        account = self._accounts.get(name)
        return self._virtual_time_s if account is None else max(self._virtual_time_s, account.usage_s)

    def would_exceed_share(self, tenant: Tenant, seconds: float, since: float) -> bool:
        """Return whether `seconds` more worker time would put the tenant over its fair share.

        That means having used more time, relative to its weight, than another active tenant. Tenants last served before the time `since`
        are ignored.
        """
        usage_s = self._usage_s(tenant.name) + seconds / tenant.weight
        return any(each.usage_s < usage_s and each.served_at >= since for name, each in self._accounts.items() if name != tenant.name)

    def snapshot(self) -> SharesSnapshot:
        """Return each tenant's usage, for `restore`. Counts of queued requests are omitted; the queues rebuild them."""
        return SharesSnapshot(self._virtual_time_s, tuple((name, *account) for name, account in self._accounts.items()))

    def restore(self, snapshot: SharesSnapshot) -> None:
        """Restore each tenant's usage from a snapshot, and reset the counts of queued requests."""
        self._virtual_time_s = snapshot.virtual_time_s
        self._accounts = {name: Account(usage_s, served_at) for name, usage_s, served_at in snapshot.accounts}
        self._waiting.clear()
