"""Errors raised on the client side. Errors that servers return are in `roost.cluster.errors`."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import DeadlineImpossible, RoostError
from roost.cluster.redaction import without_secrets

_BROKE_OFF: Final = "the response broke off"


@dataclass(frozen=True, slots=True)
class Failure:
    """One failed call: `who` is the address or worker name, and `why` is the cause."""

    who: str
    why: str

    def __str__(self) -> str:
        return f"{self.who}: {self.why}"


class ClusterUnreachable(RoostError):
    """No endpoint responded. `tried` lists the failure of each one."""

    reason = "CLUSTER_UNREACHABLE"

    def __init__(self, tried: Sequence[Failure]) -> None:
        super().__init__(f"no response from {'; '.join(map(str, tried))}")
        self.tried = tuple(tried)


class CallTimedOut(RoostError):
    """The call did not finish within the caller's timeout. The operation may still complete on the server."""

    reason = "TIMED_OUT"

    def __init__(self, what: str, timeout_s: float) -> None:
        super().__init__(f"{what} did not finish within {round(timeout_s, 3):g} s")
        self.timeout_s = timeout_s


class NoWorkerTookIt(RoostError):
    """Every worker that was tried rejected the request or was lost. `failures` has one entry per attempt.

    `retry_after_s` is the last worker's retry hint if all were merely busy, else 0.0.
    """

    reason = "NO_WORKER_TOOK_IT"

    def __init__(self, failures: Sequence[Failure], last: str, retry_after_s: float = 0.0, *, names_workers: bool = True) -> None:
        self.text_without_names = without_secrets(_not_accepted([failure.why for failure in failures], last))
        super().__init__(_not_accepted(list(map(str, failures)), last) if names_workers else self.text_without_names)
        self.failures = tuple(failures)
        self.retry_after_s = retry_after_s


def _not_accepted(failures: Sequence[str], last: str) -> str:
    distinct = dict.fromkeys(failures)  # retries often repeat the same failure
    return f"the request was not accepted ({'; '.join(distinct)}); {last}"


class GenerationInterrupted(RoostError):
    """The generation failed after its first token: it timed out, or its worker was lost and it was not resumed.

    A caller that reads the stream sets `text` to the output so far. `__cause__`, if set, is the last error. `is_timeout` is True if the
    request ran out of time, in which case the worker `worker_id` was not at fault.
    """

    reason = "GENERATION_INTERRUPTED"

    def __init__(
        self,
        worker_id: str,
        why: str,
        tokens: int,
        *,
        is_timeout: bool = False,
        is_worker_lost: bool = True,
    ) -> None:
        what = f"{worker_id} was lost" if is_worker_lost else _BROKE_OFF
        if is_timeout:
            what = "the request ran out of time"
        super().__init__(f"{what} after {tokens} tokens: {why}")
        self.is_timeout = is_timeout
        self.worker_id = worker_id
        self.text = ""


def without_worker_names(error: RoostError) -> str:
    """Return an error's message, without the names of the workers that were lost or did not take its request."""
    message = str(error)
    cause: BaseException | None = error
    if isinstance(error, GenerationInterrupted):
        message = message.replace(f"{error.worker_id} was lost", _BROKE_OFF, 1)
        cause = error.__cause__
    if isinstance(cause, NoWorkerTookIt):
        message = message.replace(str(cause), cause.text_without_names)
    return message


def is_deadline_miss(error: RoostError) -> bool:
    """Return whether a generation failed by running out of time, or was rejected because it would have."""
    return error.is_timeout if isinstance(error, GenerationInterrupted) else isinstance(error, CallTimedOut | DeadlineImpossible)
