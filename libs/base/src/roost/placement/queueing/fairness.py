"""How tenants share what a cluster can do: whoever has had least of it, for their weight, is next.

These are the shares of deficit round robin, without its rounds: who is next can be asked without changing anything, and what a request
costs may be known only once it is placed (start-time fair queueing: Goyal, Vin, Cheng, SIGCOMM 1996, section 2).
"""

from __future__ import annotations

from collections import Counter
from typing import Final, NamedTuple

from roost.cluster.errors import TenantLimit
from roost.cluster.names import PRIORITIES

MOST_REMEMBERED: Final = 1_000  # beyond it those who are owed nothing are forgotten, which changes nothing for them
RETRY_S: Final = 1.0  # requests that wait are served, or refused, one after the other
OUTNUMBERS, BY_AT_LEAST = 4, 8  # so many times as many requests, and so many more: tenants that ask alike seldom differ by that


class Tenant(NamedTuple):
    """For whom a request is; an empty name stands for all who have none. `most_waiting` of theirs wait at once, 0: as many as may."""

    name: str = ""
    weight: float = 1.0
    most_waiting: int = 0


NOBODY: Final = Tenant()


class Account(NamedTuple):
    """`had_s`: slot seconds by weight, in the time that all share. `served_at`: when a request was placed last."""

    had_s: float
    served_at: float


class SharesSnapshot(NamedTuple):
    """Who has had what, written down: name, `had_s`, `served_at`."""

    level_s: float = 0.0
    accounts: tuple[tuple[str, float, float], ...] = ()


NOTHING_SHARED: Final = SharesSnapshot()

Turn = tuple[int, float, float]
"""Compares requests of different tenants; the smallest is next."""


class Shares:
    """State: the accounts of who has had something, and how many requests of each wait.

    Invariants: `_level_s` only grows, and nobody counts as having had less: whoever was away has saved up nothing.
    """

    def __init__(self) -> None:
        self._accounts: dict[str, Account] = {}
        self._level_s = 0.0
        self._waiting: Counter[str] = Counter()

    @property
    def are_needed(self) -> bool:
        """Whether requests of several tenants wait."""
        return len(self._waiting) > 1

    @property
    def are_several(self) -> bool:
        """Whether requests of several tenants were placed."""
        return len(self._accounts) > 1

    def came(self, tenant: Tenant) -> None:
        """A request of theirs waits from now on."""
        self._waiting[tenant.name] += 1

    def went(self, tenant: Tenant) -> None:
        """One that waited does so no more."""
        self._waiting[tenant.name] -= 1
        if not self._waiting[tenant.name]:
            del self._waiting[tenant.name]

    def check_may_wait(self, tenant: Tenant) -> None:
        """Raises TenantLimit if as many of theirs wait as may."""
        if 0 < tenant.most_waiting <= self._waiting[tenant.name]:
            raise TenantLimit(tenant.name, f"{tenant.most_waiting} requests that wait for a worker", "waiting", RETRY_S)

    def is_crowded_out(self, tenant: Tenant, room: int) -> bool:
        """Whether a full room is full of others' requests, and so has to have some more for theirs."""
        tenants = len(self._waiting) + (tenant.name not in self._waiting)
        return tenants > 1 and self._waiting[tenant.name] * tenants < room

    def is_outnumbered(self, tenant: Tenant) -> bool:
        """Whether far more requests of another one wait than of theirs."""
        return max(self._waiting.values(), default=0) >= OUTNUMBERS * self._waiting[tenant.name] + BY_AT_LEAST

    def charge(self, tenant: Tenant, seconds: float, now: float) -> None:
        """A request of theirs was placed, or something done because of it, that takes so long."""
        account = self._accounts.get(tenant.name)
        if account is not None:
            self._level_s = max(self._level_s, account.had_s)
        if len(self._accounts) >= MOST_REMEMBERED:
            self._accounts = {name: each for name, each in self._accounts.items() if each.had_s > self._level_s}
        self._accounts[tenant.name] = Account(self._level_s + seconds / tenant.weight, now)

    def turn(self, name: str, priority: int, since: float, now: float, *, aging_s: float) -> Turn:
        """Of the first of a tenant's requests: by priority, which grows while none of theirs is placed, and then by who has had less.

        What grows with each request's own waiting would make the longest queue the first.
        """
        account = self._accounts.get(name)
        unserved_s = now - since if account is None else min(now - since, now - account.served_at)
        had_s = self._level_s if account is None else max(self._level_s, account.had_s)
        return -min(PRIORITIES - 1, priority + int(unserved_s / aging_s)), had_s, since

    def would_be_ahead(self, tenant: Tenant, seconds: float, since: float) -> bool:
        """Whether, charged with so much more, it would have had more for its weight than another one that was served `since` then."""
        account = self._accounts.get(tenant.name)
        had_s = max(self._level_s, 0.0 if account is None else account.had_s) + seconds / tenant.weight
        return any(each.had_s < had_s and each.served_at >= since for name, each in self._accounts.items() if name != tenant.name)

    def snapshot(self) -> SharesSnapshot:
        """All but who waits, which the lines know."""
        return SharesSnapshot(self._level_s, tuple((name, *account) for name, account in self._accounts.items()))

    def go_on(self, snapshot: SharesSnapshot) -> None:
        """From a snapshot; nobody waits yet."""
        self._level_s = snapshot.level_s
        self._accounts = {name: Account(had_s, served_at) for name, had_s, served_at in snapshot.accounts}
        self._waiting.clear()

    def __repr__(self) -> str:
        owed = ", ".join(f"{name or 'others'} +{each.had_s - self._level_s:.3g} s" for name, each in self._accounts.items())
        return f"<Shares {owed or 'of nobody'}>"
