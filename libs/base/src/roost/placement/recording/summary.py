"""Summarize a policy comparison: each policy's results and expected waits, overall and by model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from roost.placement.decision import Action, Decision
from roost.placement.recording.compare import PolicyResult, ResultPair
from roost.placement.recording.events import RecordedRejection


@dataclass(frozen=True, slots=True)
class PolicySummary:
    """One policy's result counts, and the expected waits of its placed requests in seconds (None if it placed none)."""

    served: int
    cold_starts: int
    refused: int
    gave_up: int
    still_waiting: int
    median_s: float | None
    p95_s: float | None


@dataclass(frozen=True, slots=True)
class Compared:
    """Both policies' summaries. `different` of the `requests` went to different workers, or were placed by only one policy."""

    requests: int
    different: int
    recorded: PolicySummary
    other: PolicySummary


def summary(pairs: Sequence[ResultPair]) -> Compared:
    """Summarize the comparison over all given requests."""
    different = sum(_worker(each.recorded) != _worker(each.other) for each in pairs)
    return Compared(len(pairs), different, _summary([each.recorded for each in pairs]), _summary([each.other for each in pairs]))


def by_model(pairs: Iterable[ResultPair]) -> dict[str, Compared]:
    """Summarize the comparison per model, most differences first."""
    found: dict[str, list[ResultPair]] = {}
    for each in pairs:
        found.setdefault(each.request.model, []).append(each)
    compared = {model: summary(model_pairs) for model, model_pairs in found.items()}
    return dict(sorted(compared.items(), key=lambda item: (-item[1].different, -item[1].requests, item[0])))


def _worker(result: PolicyResult) -> str:
    return result.answer.worker_id if isinstance(result.answer, Decision) else ""


def _summary(results: Sequence[PolicyResult]) -> PolicySummary:
    actions = Counter(result.answer.action for result in results if isinstance(result.answer, Decision))
    waits = sorted(wait_s for result in results if (wait_s := result.expected_wait_s) is not None)
    unanswered = [result for result in results if result.answer is None]
    gave_up = sum(result.gave_up for result in unanswered)
    return PolicySummary(
        served=actions[Action.SERVE],
        cold_starts=len(waits) - actions[Action.SERVE],
        refused=sum(isinstance(result.answer, RecordedRejection) for result in results),
        gave_up=gave_up,
        still_waiting=len(unanswered) - gave_up,
        median_s=_quantile(waits, 0.5),
        p95_s=_quantile(waits, 0.95),
    )


def _quantile(ordered: Sequence[float], share: float) -> float | None:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None
