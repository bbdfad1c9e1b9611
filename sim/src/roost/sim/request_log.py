"""Store a run's requests in columns, one row per request in arrival order. 1 million requests take about 80 MB.

A row is completed once, when its request ends.
"""

from array import array
from collections.abc import Iterator, Sequence

from roost.cluster.decision import Action
from roost.sim.records import RESULTS, RequestRecord

ACTIONS = ("", *(action.name for action in Action))
BLOCK = 1_024  # rows allocated at a time
OPEN = 255
NO_WORKER = 65_535
_ACTION_CODES = {action: ACTIONS.index(action.name) for action in Action}
RESULT_CODES = {result: code for code, result in enumerate(RESULTS)}


class RequestLog:
    """Per-request results in columns. The `model` and `worker` columns hold indexes into `models` and `workers`."""

    def __init__(self, models: Sequence[str], workers: Sequence[str]) -> None:
        self.models = tuple(models)
        self.workers = tuple(workers)
        self.arrival_s = array("d")
        self.wait_s = array("d")
        self.ttft_s = array("d")
        self.sojourn_s = array("d")
        self.queue_s = array("d")
        self.load_s = array("d")
        self.model = array("H")
        self.worker = array("H")
        self.action = array("B")
        self.result = array("B")
        self.attempts = array("B")
        self.closed = 0
        self._opened = 0

    def open(self, arrival_s: float, model: int) -> int:
        """Add a row for a newly arrived request, and return its number."""
        number = self._opened
        if not number % BLOCK:
            for column, blank in self._columns():
                column.frombytes(array(column.typecode, [blank]).tobytes() * BLOCK)
        self._opened += 1
        self.arrival_s[number] = arrival_s
        self.model[number] = model
        return number

    def trim(self) -> None:
        """Drop the unused preallocated rows. Call this after the last arrival."""
        for column, _ in self._columns():
            del column[self._opened :]

    def _columns(self) -> list[tuple[array[float] | array[int], int]]:
        """Return (array, default value) for each column of the request log, for use when adding rows."""
        times = (self.arrival_s, self.wait_s, self.ttft_s, self.sojourn_s, self.queue_s, self.load_s)
        return [
            *[(each, 0) for each in times],
            (self.model, 0),
            (self.worker, NO_WORKER),
            (self.action, 0),
            (self.result, OPEN),
            (self.attempts, 0),
        ]

    def sent(self, number: int, worker: int, action: Action) -> None:
        """Record a request's routing decision: the chosen worker and the action, such as a cold start. A retry overwrites the record."""
        self.worker[number] = worker
        self.action[number] = _ACTION_CODES[action]

    def close(self, number: int, result: str, sojourn_s: float, attempts: int) -> None:
        """Record a request's final result."""
        self.result[number] = RESULT_CODES[result]
        self.sojourn_s[number] = sojourn_s
        self.attempts[number] = min(attempts, 255)
        self.closed += 1

    def served(self) -> Iterator[int]:
        """Return the row indexes of the requests that completed successfully."""
        return (number for number, code in enumerate(self.result) if code <= 2)

    def records(self) -> Iterator[RequestRecord]:
        """Yield a record for each finished request, in arrival order."""
        for number, code in enumerate(self.result):
            if code == OPEN:
                continue
            worker = self.worker[number]
            yield RequestRecord(
                request_id=number,
                arrival_s=self.arrival_s[number],
                model=self.models[self.model[number]],
                worker="" if worker == NO_WORKER else self.workers[worker],
                action=ACTIONS[self.action[number]],
                result=RESULTS[code],
                wait_s=self.wait_s[number],
                ttft_s=self.ttft_s[number],
                sojourn_s=self.sojourn_s[number],
                attempts=self.attempts[number],
                queue_s=self.queue_s[number],
                load_s=self.load_s[number],
            )

    def __len__(self) -> int:
        return self._opened
