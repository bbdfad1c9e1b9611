"""The results of a finished simulation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from roost.sim.batching.prefills import PrefillCounts
from roost.sim.records import HIT, RunRecord, WorkerSample
from roost.sim.request_log import RequestLog


@dataclass(frozen=True, slots=True)
class Run:
    """The results of a finished simulation.

    `ledger` is the log of all requests, including failed ones. Per-request properties such as `ttfts` include only successful requests.
    """

    plane: str
    policy: str
    seed: int
    duration_s: float
    ledger: RequestLog
    samples: tuple[WorkerSample, ...]
    events: tuple[tuple[float, str], ...]
    totals: Mapping[str, float]
    task_times: tuple[float, ...] = ()  # of agents' tasks, from the first request to the last response
    prefills: Mapping[int, PrefillCounts] = field(default_factory=dict)  # on batching servers, by request number

    @property
    def waits(self) -> Sequence[float]:
        """Each served request's time from arrival to the start of service."""
        return self._served(self.ledger.wait_s)

    @property
    def sojourns(self) -> Sequence[float]:
        """Each served request's time from arrival to its last token."""
        return self._served(self.ledger.sojourn_s)

    @property
    def ttfts(self) -> Sequence[float]:
        """Each served request's time to first token (TTFT)."""
        return self._served(self.ledger.ttft_s)

    @property
    def hits(self) -> Sequence[bool]:
        """For each served request, whether its model was ready when it reached the worker."""
        return [code == 0 for code in self.ledger.result if code <= 2]

    @property
    def hit_rate(self) -> float:
        """The fraction of served requests whose model was already loaded on their worker; NaN if none was served."""
        hits = self.hits
        return sum(hits) / len(hits) if hits else float("nan")

    @property
    def workers(self) -> Sequence[int]:
        """For each served request, the index of its worker."""
        worker = self.ledger.worker
        return [worker[number] for number in self.ledger.served()]

    def _served(self, column: Sequence[float]) -> Sequence[float]:
        if self.ledger.closed == len(self.ledger) == sum(code <= 2 for code in self.ledger.result):
            return column
        return [column[number] for number in self.ledger.served()]

    def record(self) -> RunRecord:
        """Convert the run to an immutable RunRecord."""
        return RunRecord(
            self.plane,
            self.policy,
            self.seed,
            self.duration_s,
            self.ledger.workers,
            tuple(self.ledger.records()),
            self.samples,
            self.events,
            self.totals,
        )

    def __repr__(self) -> str:
        return f"<Run {self.plane} {self.policy} seed {self.seed}: {len(self.ledger)} requests, {HIT} rate {self.hit_rate:.3f}>"
