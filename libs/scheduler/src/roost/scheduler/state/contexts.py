"""Compare the contexts that workers give a model. They differ with each worker's memory, settings and server."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from roost.cluster.models.known_models import SharedCatalogue
from roost.scheduler.state.candidate import Candidate, Group


class UnequalContexts(NamedTuple):
    """A model's `longest` context, and the workers with a `shorter` one. An unknown context may have any length, so it is infinite."""

    longest: float
    shorter: Mapping[str, int]

    def too_short_for(self, tokens: float) -> frozenset[str]:
        """Return the workers that cannot take this many tokens. Those with the longest context are left to say so themselves."""
        return frozenset([name for name, context_tokens in self.shorter.items() if context_tokens <= tokens])


_EQUAL: Final = UnequalContexts(math.inf, {})


class Contexts:
    """Caches each model's contexts on the workers in `groups_for` it. Call `clear` when a worker joins or leaves."""

    def __init__(self, groups_for: Callable[[str], Sequence[Group]], workers: Callable[[], Iterable[Candidate]]) -> None:
        self._groups_for = groups_for
        self._workers = workers
        self._catalogues: list[SharedCatalogue | None] = []  # the distinct ones, once they are needed
        self._by_model: dict[str, UnequalContexts] = {}

    def clear(self) -> None:
        self._by_model.clear()
        self._catalogues.clear()

    def of(self, model: str) -> UnequalContexts:
        """Return the model's contexts. `shorter` is empty if they are equal."""
        found = self._by_model.get(model)
        if found is not None:
            return found
        groups = self._groups_for(model)
        if not groups:  # any name may be asked for, so this is not kept
            return _EQUAL
        found = self._by_model[model] = self._compare(model, groups)
        return found

    def _compare(self, model: str, groups: Sequence[Group]) -> UnequalContexts:
        # Workers that are alike share one catalogue, so most models need no look at each worker.
        if not self._catalogues:
            self._catalogues = list({each.entry.catalogue for each in self._workers()})
        listed = {_context_in(each, model) for each in self._catalogues}
        if len(listed) == 1:
            return UnequalContexts(listed.pop() or math.inf, {})
        tokens = {each.node_id: _context_in(each.entry.catalogue, model) for group in groups for each in group.members}
        longest = max([each or math.inf for each in tokens.values()])
        return UnequalContexts(longest, {name: each for name, each in tokens.items() if 0 < each < longest})


def _context_in(catalogue: SharedCatalogue | None, model: str) -> int:
    known = None if catalogue is None else catalogue.models.get(model)
    return 0 if known is None else known.context_tokens
