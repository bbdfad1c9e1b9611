"""Generate a simulation's requests. Arrivals, models, token counts and service times each use their own random generator."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from roost.cluster.decision import Tenant
from roost.sim.load.arrivals import Arrivals
from roost.sim.load.distributions import Distribution, Popularity, lognormal
from roost.sim.seeds import rng_for
from roost.sim.trace_files.formats import TraceRow


class Ask(NamedTuple):
    """One request to simulate. `model` is an index into the list of models, and `priority` is 0-9.

    `service_s` is 0.0 if the service time is computed from the token counts. `excluded` names workers that must not get the request.
    Requests with the same `conversation` above 0 are turns of one chat: each prompt starts with the earlier prompts and responses.
    """

    at_s: float
    model: int
    prompt_tokens: int = 0
    output_tokens: int = 0
    service_s: float = 0.0
    priority: int = 0
    tenant: Tenant | None = None
    excluded: frozenset[str] = frozenset()
    conversation: int = 0
    is_background: bool = False


@dataclass(frozen=True, slots=True)
class Tokens:
    """The distributions of prompt and response lengths in tokens. Samples are at least 1."""

    prompt: Distribution = field(default_factory=lambda: lognormal(200.0, 1.0))
    output: Distribution = field(default_factory=lambda: lognormal(100.0, 1.0))


class RequestSampler:
    """Randomly chooses each simulated request's model, token counts and service time.

    Each has its own random number generator, so changing the arrival pattern does not change the values for a given seed.
    """

    def __init__(self, seed: int, popularity: Popularity, tokens: Tokens | None, service: Distribution | None) -> None:
        self._popularity = popularity
        self._pick: Callable[[], int] = popularity.picker(rng_for(seed, "models"))
        self._tokens = tokens
        self._service = service
        self._token_rng = rng_for(seed, "tokens")
        self._service_rng = rng_for(seed, "service")

    def sample(self, at_s: float, model: int | None = None) -> Ask:
        """Sample the next request, which arrives at `at_s`."""
        chosen = self._popularity.at(self._pick(), at_s) if model is None else model
        service_s = 0.0 if self._service is None else self._service.sample(self._service_rng)
        if self._tokens is None:
            return Ask(at_s, chosen, 0, 0, service_s)
        prompt = max(1, round(self._tokens.prompt.sample(self._token_rng)))
        output = max(1, round(self._tokens.output.sample(self._token_rng)))
        return Ask(at_s, chosen, prompt, output, service_s)


def sampled_requests(arrivals: Arrivals, rng: Random, sampler: RequestSampler) -> Iterator[Ask]:
    """Yield an endless sequence of sampled requests."""
    for arrival in arrivals.times(rng):
        yield sampler.sample(arrival.at_s, arrival.model)


def with_service(trace: Iterable[Ask], service: Distribution | None, seed: int) -> Iterator[Ask]:
    """Yield a trace's requests, replacing each one's duration with a sample from the distribution `service` unless that is None."""
    rng = rng_for(seed, "service")
    for request in trace:
        yield request if service is None else request._replace(service_s=service.sample(rng))


def trace_asks(rows: Iterable[TraceRow], models: Sequence[str]) -> Iterator[Ask]:
    """Convert trace rows to requests. `models` lists the model names in the run's order."""
    indexes = {name: index for index, name in enumerate(models)}
    for row in rows:
        yield Ask(row.arrival_s, indexes[row.model or "model"], row.prompt_tokens, row.output_tokens, row.service_s)
