"""When simulated requests arrive: at random times (open loop), or after each client's previous response (closed loop)."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Protocol

from roost.cluster.values import value
from roost.sim.load.distributions import Distribution, as_distribution, checked_number, exponential, gamma_time


@value
class Arrival:
    """One request's arrival time. `model` is a model index if the arrival process chooses the model, else None."""

    at_s: float
    model: int | None = None


class Arrivals(Protocol):
    """An endless stream of arrivals, in order of time."""

    def times(self, rng: Random) -> Iterator[Arrival]: ...


@dataclass(frozen=True, slots=True)
class Renewal:
    """An arrival process in which the times between requests are drawn independently from one distribution."""

    gap: Distribution

    def times(self, rng: Random) -> Iterator[Arrival]:
        now, sample = 0.0, self.gap.sample
        while True:
            now += sample(rng)
            yield Arrival(now)


@dataclass(frozen=True, slots=True)
class VaryingPoisson:
    """Poisson arrivals at the varying rate `mean_per_s` (1 + `swing` sin(2π t / `period_s`)), plus an optional burst.

    Sampled by thinning (Lewis and Shedler, 1979). The burst adds `burst_per_s` from `burst_at_s` for `burst_s` seconds. If `burst_model` is
    set, all of the burst goes to that model index.
    """

    mean_per_s: float
    swing: float = 0.0
    period_s: float = 86_400.0
    burst_per_s: float = 0.0
    burst_at_s: float = 0.0
    burst_s: float = 0.0
    burst_model: int | None = None

    def rate(self, at_s: float) -> float:
        """Return the arrival rate at time `at_s`, excluding the burst."""
        return self.mean_per_s * (1.0 + self.swing * math.sin(2.0 * math.pi * at_s / self.period_s))

    def times(self, rng: Random) -> Iterator[Arrival]:
        peak_rate = self.mean_per_s * (1.0 + self.swing) + self.burst_per_s
        now = 0.0
        while True:
            now += rng.expovariate(peak_rate)
            drawn, usual = rng.random() * peak_rate, self.rate(now)
            if drawn < usual:
                yield Arrival(now)
            elif drawn < usual + self.burst_per_s and self.burst_at_s <= now < self.burst_at_s + self.burst_s:
                yield Arrival(now, self.burst_model)


@dataclass(frozen=True, slots=True)
class ClosedLoop:
    """A fixed number of clients that each send a request, wait for the response, pause and repeat. Starts are spread over `ramp_s`.

    A client keeps its model for the next request with probability `stickiness`, and otherwise draws one by popularity.
    """

    clients: int
    think: Distribution
    ramp_s: float = 0.0
    stickiness: float = 0.0


def poisson(rate_per_s: float) -> Renewal:
    """Return Poisson arrivals at `rate_per_s` requests per second."""
    return Renewal(exponential(1.0 / checked_number("rate_per_s", rate_per_s)))


def gamma(rate_per_s: float, cv: float) -> Renewal:
    """Return arrivals with gamma-distributed gaps. A coefficient of variation `cv` above 1 is bursty, and below 1 is regular."""
    return Renewal(gamma_time(1.0 / checked_number("rate_per_s", rate_per_s), cv))


def renewal(gap: Distribution | float) -> Renewal:
    """Return an arrival process in which the times between requests are sampled independently from the distribution `gap`."""
    return Renewal(as_distribution(gap))


def diurnal(mean_per_s: float, *, swing: float = 0.8, period_s: float = 86_400.0) -> VaryingPoisson:
    """Return Poisson arrivals with a daily cycle: the rate varies by the fraction `swing` (0.0-1.0) around its mean."""
    if not 0.0 <= swing <= 1.0:
        raise ValueError(f"swing must be 0.0-1.0 (got {swing})")
    return VaryingPoisson(checked_number("mean_per_s", mean_per_s), swing, checked_number("period_s", period_s))


def flash_crowd(base_per_s: float, crowd_per_s: float, *, at_s: float, for_s: float, model: int | None = 0) -> VaryingPoisson:
    """Return Poisson arrivals with a traffic spike, which adds `crowd_per_s` requests per second from `at_s` for `for_s` seconds.

    The extra requests are all for the model with index `model`. If `model` is None, they follow the usual popularity.
    """
    checked_number("crowd_per_s", crowd_per_s)
    return VaryingPoisson(
        checked_number("base_per_s", base_per_s),
        burst_per_s=crowd_per_s,
        burst_at_s=at_s,
        burst_s=checked_number("for_s", for_s),
        burst_model=model,
    )


def closed_loop(clients: int, think: Distribution | float = 0.0, *, ramp_s: float = 0.0, stickiness: float = 0.0) -> ClosedLoop:
    """Return a closed loop of `clients` that each send their next request `think` seconds after a response.

    A client keeps its model with probability `stickiness` (0.0-1.0), and otherwise draws one by popularity.
    """
    if clients < 1:
        raise ValueError(f"clients must be 1 or more (got {clients})")
    if not 0.0 <= stickiness <= 1.0:
        raise ValueError(f"stickiness must be 0.0-1.0 (got {stickiness})")
    return ClosedLoop(clients, as_distribution(think), ramp_s, stickiness)
