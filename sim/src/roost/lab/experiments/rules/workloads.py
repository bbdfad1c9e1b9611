"""Workloads for comparing keep-alive and eviction rules: recorded traces and synthetic request patterns."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from roost.lab.experiments.rules.keep_alive import ModelArrivals
from roost.lab.experiments.rules.replicas import SlotSpan
from roost.sim.load.distributions import zipf
from roost.sim.seeds import rng_for
from roost.sim.trace_files.formats import TraceRow
from roost.sim.traces import models_of, read_trace
from roost.worker.core.published_speeds import DEFAULT_PROFILE, TIMES_BY_PROFILE

MODELS: Final = 27  # as in the Chatbot Arena trace
ZIPF: Final = 0.9
REQUESTS: Final = 3_000
RATE: Final = 0.5
BURST: Final = 6.0  # mean requests per burst
DRIFTS_EVERY_S: Final = 1_200.0
SHORTEST_PERIOD_S, LONGEST_PERIOD_S = 60.0, 900.0
JITTER: Final = 0.02
WORKLOAD_KEYS: Final = {"drifting": "moving", "bursty": "in bursts", "periodic": "by the clock"}  # for random seeds and results.json
SPEED: Final = TIMES_BY_PROFILE[DEFAULT_PROFILE]


class RuleWorkload(NamedTuple):
    """The requests on which model keep-alive and eviction policies are compared.

    `runs` holds one request sequence per random seed, or just one for a recorded trace. For a trace, `spans` holds each request's start and
    end time, by model.
    """

    name: str
    is_recorded: bool
    runs: tuple[ModelArrivals, ...]
    spans: Mapping[str, Sequence[SlotSpan]] = frozendict()


def load_trace(path: Path, seed: int) -> RuleWorkload:
    """Load a request trace as a workload for comparing keep-alive and eviction policies. Raises UnreadableTrace or OSError.

    Eviction needs several models, so a single-model trace is spread over MODELS made-up models with Zipf popularity.
    """
    rows = read_trace(path, seed=seed)
    name, spans = path.name.split(".")[0], _slot_spans(rows)
    if len(models_of(rows)) > 1:
        return RuleWorkload(name, is_recorded=True, runs=(tuple((row.arrival_s, row.model) for row in rows),), spans=spans)
    pick = zipf(MODELS, ZIPF).picker(rng_for(seed, "models"))
    arrivals = tuple((row.arrival_s, _name(pick())) for row in rows)
    return RuleWorkload(f"{name}, {MODELS} models", is_recorded=True, runs=(arrivals,), spans=spans)


def _slot_spans(rows: Iterable[TraceRow]) -> Mapping[str, Sequence[SlotSpan]]:
    """Return each request's start and end time, by model. Without a recorded service time, assume an 8B model on an H100."""
    spans: dict[str, list[SlotSpan]] = {}
    for row in rows:
        prefill_s = SPEED.prefill_overhead_s + row.prompt_tokens * SPEED.prefill_s_per_token
        takes_s = row.service_s or prefill_s + row.output_tokens * SPEED.decode_s_per_token
        spans.setdefault(row.model, []).append((row.arrival_s, row.arrival_s + takes_s))
    return spans


def synthetic_workloads(seeds: Sequence[int]) -> tuple[RuleWorkload, ...]:
    """Generate the 4 synthetic workloads: steady, shifting popularity, bursty and periodic."""
    drifting: Callable[[Random], Iterable[tuple[float, str]]] = partial(_poisson_zipf, drifts_every_s=DRIFTS_EVERY_S)
    return tuple(
        RuleWorkload(name, is_recorded=False, runs=tuple(tuple(draw(rng_for(seed, WORKLOAD_KEYS.get(name, name)))) for seed in seeds))
        for name, draw in (("steady", _poisson_zipf), ("drifting", drifting), ("bursty", _bursts), ("periodic", _periodic))
    )


def _poisson_zipf(rng: Random, drifts_every_s: float = math.inf) -> Iterable[tuple[float, str]]:
    """Generate Poisson arrivals with Zipf popularity, reshuffling the ranking every `drifts_every_s` seconds."""
    pick, names = zipf(MODELS, ZIPF).picker(rng), [_name(number) for number in range(MODELS)]
    now, drifts_at = 0.0, drifts_every_s
    for _ in range(REQUESTS):
        now += rng.expovariate(RATE)
        if now > drifts_at:
            rng.shuffle(names)
            drifts_at += drifts_every_s
        yield now, names[pick()]


def _bursts(rng: Random) -> Iterable[tuple[float, str]]:
    """Generate bursts of requests. Each burst is for one model, and its requests are 0.1 s apart."""
    pick, now = zipf(MODELS, ZIPF).picker(rng), 0.0
    arrivals: list[tuple[float, str]] = []
    while len(arrivals) < REQUESTS:
        now += rng.expovariate(RATE / BURST)
        model, burst_size = _name(pick()), 1 + int(rng.expovariate(1.0 / BURST))
        arrivals += [(now + 0.1 * number, model) for number in range(burst_size)]
    return sorted(arrivals)


def _periodic(rng: Random) -> Iterable[tuple[float, str]]:
    """Generate periodic requests for half of the models, and Poisson requests at similar rates for the other half."""
    arrivals: list[tuple[float, str]] = []
    ends_s = REQUESTS / RATE
    for number in range(MODELS):
        period_s = math.exp(rng.uniform(math.log(SHORTEST_PERIOD_S), math.log(LONGEST_PERIOD_S)))
        at_s = rng.uniform(0.0, period_s)
        while at_s < ends_s:
            arrivals.append((max(0.0, at_s + rng.gauss(0.0, JITTER * period_s) * (number % 2)), _name(number)))
            at_s += period_s if number % 2 else rng.expovariate(1.0 / period_s)
    return sorted(arrivals)


def _name(number: int) -> str:
    return f"model-{number:02}"
