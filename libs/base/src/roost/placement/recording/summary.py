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

    asked: int
    elsewhere: int
    recorded: PolicySummary
    other: PolicySummary


def summary(asked: Sequence[ResultPair]) -> Compared:
    """Summarize the comparison over all given requests."""
    elsewhere = sum(_worker(each.recorded) != _worker(each.other) for each in asked)
    return Compared(len(asked), elsewhere, _summary([each.recorded for each in asked]), _summary([each.other for each in asked]))


def by_model(asked: Iterable[ResultPair]) -> dict[str, Compared]:
    """Summarize the comparison per model, most differences first."""
    found: dict[str, list[ResultPair]] = {}
    for each in asked:
        found.setdefault(each.request.model, []).append(each)
    compared = {model: summary(some) for model, some in found.items()}
    return dict(sorted(compared.items(), key=lambda item: (-item[1].elsewhere, -item[1].asked, item[0])))


def _worker(fate: PolicyResult) -> str:
    return fate.answer.worker_id if isinstance(fate.answer, Decision) else ""


def _summary(fates: Sequence[PolicyResult]) -> PolicySummary:
    actions = Counter(fate.answer.action for fate in fates if isinstance(fate.answer, Decision))
    waits = sorted(wait_s for fate in fates if (wait_s := fate.expected_wait_s) is not None)
    unanswered = [fate for fate in fates if fate.answer is None]
    gave_up = sum(fate.gave_up for fate in unanswered)
    return PolicySummary(
        served=actions[Action.SERVE],
        cold_starts=len(waits) - actions[Action.SERVE],
        refused=sum(isinstance(fate.answer, RecordedRejection) for fate in fates),
        gave_up=gave_up,
        still_waiting=len(unanswered) - gave_up,
        median_s=_quantile(waits, 0.5),
        p95_s=_quantile(waits, 0.95),
    )


def _quantile(ordered: Sequence[float], share: float) -> float | None:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None
