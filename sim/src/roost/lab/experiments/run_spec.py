"""Describe one experiment run: the cluster, the requests and the faults. Summarize its outcome.

The simulator and the live runner take the same description, so that their results are comparable.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

from roost.cli.traffic.generator import zipf_weights
from roost.cluster.worker_state import CatalogueModel
from roost.sim.records import RunRecord
from roost.sim.summary import Summary, hit_rate, summarize
from roost.worker.core.published_speeds import BANDWIDTH_BY_TIER, TIMES_BY_PROFILE, SimulatedSpeed

CENTRAL, GOSSIP, HYBRID = "central", "gossip", "hybrid"
PROFILE = "8b-h100"
SAMPLE_S = 0.5  # interval between worker samples
TIER = "published-serverlessllm-h100"
MODEL_BYTES = 16_060_000_000  # Llama-3.1-8B at 16 bits, the model behind the profile
# keys in a live central run's totals; clients cannot see that a request waited in the scheduler for a load
HITS, DECISIONS = "decided_hits", "decided"


@dataclass(frozen=True, slots=True)
class Setup:
    """The cluster and the traffic of an experiment.

    - `places`: how many models fit in a worker's memory. All models have the same size.
    - `zipf`: the exponent of the Zipf distribution of requests over models.
    - `time_scale`: multiplies the base times of 0.675 s per model load and 12 ms per token.
    """

    workers: int = 10
    slots: int = 4
    places: int = 2
    models: int = 24
    zipf: float = 0.9
    rate: float = 20.0
    duration_s: float = 60.0
    time_scale: float = 2.0
    prompt_tokens: int = 64
    output_tokens: int = 16
    policy: str = "expected-wait"

    @property
    def worker_names(self) -> tuple[str, ...]:
        return tuple(f"worker-{number}" for number in range(1, self.workers + 1))

    @property
    def model_names(self) -> tuple[str, ...]:
        """Return the model names, most popular first."""
        return tuple(f"sim-{number:02}" for number in range(1, self.models + 1))

    @property
    def memory_bytes(self) -> int:
        return self.places * MODEL_BYTES + MODEL_BYTES // 2

    @property
    def speed(self) -> SimulatedSpeed:
        """Return how fast this experiment's simulated models load, prefill and decode."""
        return SimulatedSpeed(MODEL_BYTES, BANDWIDTH_BY_TIER[TIER], TIMES_BY_PROFILE[PROFILE], self.slots, self.time_scale)

    @property
    def load_s(self) -> float:
        return self.speed.load_s()

    def catalogue(self) -> tuple[CatalogueModel, ...]:
        return tuple(
            CatalogueModel(name, "simulated", MODEL_BYTES, is_simulated=True, context_tokens=8192, load_time_s=self.load_s)
            for name in self.model_names
        )


@dataclass(frozen=True, slots=True)
class TimedRequest:
    """A request and its arrival time."""

    arrival_s: float
    model: str
    prompt_tokens: int
    output_tokens: int


@dataclass(frozen=True, slots=True)
class TimedFault:
    """A crash to inject into an experiment: kill `victim` at `at_s`, and restart it `restart_after_s` later.

    `victim` is "coordinator" or a worker's name. A worker's gossip sidecar is killed with it.
    """

    at_s: float
    victim: str
    restart_after_s: float


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The configuration of one experiment run, whether simulated or on real processes.

    - `plane`: the scheduling mode: central, gossip or hybrid.
    - `report_interval_s`: how often workers report their state, and how often nodes gossip. With 0.0, the defaults apply: workers report
      each change, at most 20 times a second, and nodes gossip every 0.2 s.
    """

    plane: str
    setup: Setup
    seed: int
    faults: tuple[TimedFault, ...] = ()
    report_interval_s: float = 0.0

    def requests(self) -> tuple[TimedRequest, ...]:
        """Generate the run's requests in arrival order. They depend only on the seed and the setup, not on the scheduling mode."""
        setup = self.setup
        rng = random.Random(f"asks {self.seed}")  # noqa: S311 - seeded on purpose
        names, weights = setup.model_names, zipf_weights(len(setup.model_names), setup.zipf)
        requests: list[TimedRequest] = []
        at_s = rng.expovariate(setup.rate)
        while at_s < setup.duration_s:
            requests.append(TimedRequest(at_s, rng.choices(names, weights)[0], setup.prompt_tokens, setup.output_tokens))
            at_s += rng.expovariate(setup.rate)
        return tuple(requests)


def counted_hit_rate(runs: Sequence[RunRecord]) -> float:
    """Return the share of routing decisions that found the model loaded, over all runs; NaN without requests.

    It uses the schedulers' counters if they were recorded, and otherwise the per-request records.
    """
    decided = sum(run.totals.get(DECISIONS, 0.0) for run in runs)
    if decided:
        return sum(run.totals.get(HITS, 0.0) for run in runs) / decided
    return hit_rate([request for run in runs for request in run.requests])


def summarized(run: RunRecord) -> Summary:
    """Return an experiment run's summary statistics, taking the model cache hit rate from the schedulers' counters if available."""
    return replace(summarize(run), hit_rate=counted_hit_rate([run]))
