"""Choose the model for a request that names a group: the first whose expected wait is within the bound, else the one with the shortest.

A request that is diverted from a model still counts as demand for it. Each is charged the bound, which is what the operator finds a
substitute to be worth. The model is loaded once the sum pays for its evictions, or the diversions outlast its starvation deadline.
"""

import math
from dataclasses import replace
from hashlib import blake2b
from typing import Final, NamedTuple

from roost.cluster.decision import GroupChoice, PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.model_spec import is_external
from roost.cluster.models.groups import MAX_MEMBERS, ModelGroup, members_of
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import MIN_READY_IN_S
from roost.scheduler.cost.turns import TURN_RULE
from roost.scheduler.placer import Placer
from roost.scheduler.planning import Planner
from roost.scheduler.policies.choice import Choice, Deferral, QueueState
from roost.scheduler.queueing.dispatcher import Dispatcher
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.state.failures import exclude_skipped

RECHECK_S: Final = 0.5  # between checks of a queued request's other models: about one report interval
UNKNOWN_LOAD_S: Final = 60.0  # for a load that is overdue or was never measured: a low guess would break the bound
SUSTAINED_LOADS: Final = 2.0  # diversions that are further apart than this many load times are not sustained demand


class Option(NamedTuple):
    """One model of a group: the request for it, and its expected wait, which is infinite if no worker can take it."""

    request: PlacementRequest
    wait_s: float

    @property
    def name(self) -> str:
        return self.request.adapter or self.request.model


class _Diversions(NamedTuple):
    first_at: float
    last_at: float
    requests: int


class GroupRouter:
    """Turns requests for groups into requests for models."""

    def __init__(self, view: ClusterView, placer: Placer, dispatcher: Dispatcher, planner: Planner) -> None:
        self._view = view
        self._placer = placer
        self._dispatcher = dispatcher
        self._planner = planner
        self._diverted: dict[str, _Diversions] = {}  # by model, while it is not loaded

    def reset(self) -> None:
        """Forget the diverted requests, which snapshots do not hold."""
        self._diverted = {}

    def resolve(self, request: PlacementRequest, group: ModelGroup, now: float) -> tuple[PlacementRequest, PlacementRequest | None]:
        """Return the request for the chosen model, and for the preferred one if it differs. Raises NoWorkers if all have failed it."""
        names = self._names(request, now)
        options = self.options(request, names, min(group.max_wait_s, request.deadline_s or math.inf), now)
        chosen = min(options, key=lambda option: option.wait_s)
        passed = [option for option in options if option is not chosen]
        preferred = next((option for option in options if option.wait_s < math.inf), chosen)
        notes = [*[f"{name} failed" for name in request.failed_models], *map(_describe, passed)]
        why = f"group {request.model} chose {chosen.name}" + (f" ({', '.join(notes)})" if notes else "")
        unable = {chosen.name, *[option.name for option in passed if option.wait_s == math.inf]}
        fallbacks = tuple([name for name in names if name not in unable or (chosen.wait_s == math.inf and name != chosen.name)])
        choice = GroupChoice(request.model, why, group.max_wait_s, fallbacks)
        return replace(chosen.request, group=choice), None if preferred is chosen else preferred.request

    def _names(self, request: PlacementRequest, now: float) -> list[str]:
        seed = request.request_id or repr(now)
        members = members_of(request.model, self._view.group_of, lambda name: _draw(f"{name} {seed}"))[:MAX_MEMBERS]
        names = [name for name in dict.fromkeys(map(self._view.resolve_alias, members)) if name not in request.failed_models]
        if not names:
            raise NoWorkers(f"every model of the group {request.model} has failed this request")
        return names

    def in_order(self, request: PlacementRequest, group: ModelGroup, now: float) -> PlacementRequest:
        """Return a background request for the preferred model, with the others as its fallbacks. See `with_member`. Raises NoWorkers."""
        names = self._names(request, now)
        first, *others = [name for name in names if not self._is_too_short(name, request)] or names
        choice = GroupChoice(request.model, f"group {request.model} chose {first}", group.max_wait_s, tuple(others))
        return replace(self._placer.resolve(_for_model(request, first)), group=choice)

    def _is_too_short(self, name: str, request: PlacementRequest) -> bool:
        known = self._view.model(self._view.base_of(name))
        return known is not None and 0 < known.context_tokens <= request.prompt_tokens

    def options(self, request: PlacementRequest, names: list[str], bound_s: float, now: float) -> list[Option]:
        """Price the models in order, up to the first whose wait is within the bound."""
        self._placer.advance(now)
        options = []
        for name in names:
            member = self._placer.resolve(_for_model(request, name))
            options.append(Option(member, self._wait_s(member, now)))
            if options[-1].wait_s <= bound_s:
                break
        return options

    def better_model(self, ticket: Ticket, group: GroupChoice, now: float) -> PlacementRequest | None:
        """Return a queued request's request for another model, if its own has fallen behind the bound and the other can start it soon."""
        request, waited_s = ticket.request, now - ticket.since
        ahead, _ = self._dispatcher.queue_position(ticket, now)
        own = Option(request, self._wait_s(request, now, ahead))
        if waited_s + own.wait_s <= group.max_wait_s:
            return None
        other = min(self.options(request, list(group.fallbacks), group.max_wait_s, now), key=lambda option: option.wait_s)
        if other.wait_s >= own.wait_s or (other.wait_s > group.max_wait_s and own.wait_s < math.inf):
            return None
        why = f"group {group.name} chose {other.name} after {waited_s:.1f} s ({_describe(own)})"
        fallbacks = (*[name for name in group.fallbacks if name != other.name], own.name)
        return replace(other.request, group=GroupChoice(group.name, why, group.max_wait_s, fallbacks))

    def _wait_s(self, request: PlacementRequest, now: float, ahead: int | None = None) -> float:
        """Estimate when a request would start. `ahead` is its place in the scheduler's queue, if it is there already."""
        placer, model = self._placer, request.model
        known = self._view.model(model)
        if known is None or self._is_too_short(model, request):
            return math.inf
        request = exclude_skipped(request, placer.failures.skipped_workers(request, placer.fleet, now))
        if not isinstance(choice := placer.choose(request), Choice):
            return math.inf
        candidate, state = choice.candidate, self._dispatcher.queue_state_for(request, now)
        wait_s = placer.expected_wait(request, choice, now).wait_s
        if model not in candidate.ready and not is_external(known):
            status = candidate.state.models.get(model)
            is_overdue = status is not None and (status.overdue_s > 0 or status.ready_in_s <= MIN_READY_IN_S)
            if is_overdue or not placer.estimates.loads.is_load_measured(model):
                wait_s = max(wait_s, UNKNOWN_LOAD_S)
        if backlog := state.backlog if ahead is None else ahead:
            wait_s += placer.plan_context.costs.backlog_s(candidate, model, backlog)
        if not candidate.has_or_loads(model) and request.may_queue and placer.can_defer:
            deferral = placer.choose(request, state)
            if isinstance(deferral, Deferral) and deferral.rule == "load-deferral":
                wait_s += min(deferral.retry_in_s, self._dispatcher.starvation_deadline_s(model, now))
            elif isinstance(deferral, Deferral) and deferral.rule == TURN_RULE:
                wait_s += deferral.retry_in_s
        return wait_s

    def count_diversion(self, request: PlacementRequest, bound_s: float, now: float) -> None:
        """Count a request that its preferred model did not get as demand for that model, and load the model if that is due.

        Call this after the request has been placed, so that its substitute counts as in demand too and is not evicted first.
        """
        placer, model = self._placer, request.model
        placer.record_arrival(request, now)
        if placer.fleet.replica_count(model) or placer.fleet.about_to_load(model):
            self._diverted.pop(model, None)
            return
        request = exclude_skipped(request, placer.failures.skipped_workers(request, placer.fleet, now))
        if not isinstance(choice := placer.choose(request), Choice):
            return
        before = self._diverted.get(model)
        if before is None or now - before.last_at > SUSTAINED_LOADS * placer.estimates.loads.full_load_s(choice.candidate, model):
            before = _Diversions(now, now, 0)
        diverted = self._diverted[model] = _Diversions(before.first_at, now, before.requests + 1)
        is_due = now - diverted.first_at >= self._dispatcher.starvation_deadline_s(model, now)
        state = QueueState(0, diverted.requests * bound_s, 1.0, is_due, oldest_s=now - diverted.first_at)
        if isinstance(choice := placer.choose(request, state), Choice):
            del self._diverted[model]
            self._planner.load_for(request, choice.candidate.node_id, "a group prefers it, and its requests go to another model", now)


def with_member(placer: Placer, request: PlacementRequest, name: str) -> PlacementRequest:
    """Return a request from `GroupRouter.in_order` for the model `name` of its group."""
    group, preferred = request.group, request.adapter or request.model
    if group is None or name == preferred:
        return placer.resolve(request)
    fallbacks = tuple([each for each in (preferred, *group.fallbacks) if each != name])
    why = f"group {group.name} chose {name} (no worker has memory to spare for {preferred})"
    return replace(placer.resolve(_for_model(request, name)), group=GroupChoice(group.name, why, group.max_wait_s, fallbacks))


def _for_model(request: PlacementRequest, name: str) -> PlacementRequest:
    excluded = request.excluded - request.lacking_adapter
    return replace(request, model=name, adapter="", excluded=excluded, lacking_adapter=frozenset(), group=None)


def _draw(seed: str) -> float:
    """Return a number in [0, 1) that is the same for all attempts of a request, on every scheduler."""
    return int.from_bytes(blake2b(seed.encode(errors="replace"), digest_size=6).digest()) / 2**48


def _describe(option: Option) -> str:
    return f"no worker can take {option.name}" if option.wait_s == math.inf else f"{option.name} would wait {option.wait_s:.1f} s"
