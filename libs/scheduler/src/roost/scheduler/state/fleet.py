"""The workers that can take new requests, indexed so that routing policies can search them quickly.

Each live, non-draining worker has one `Candidate`, in the `Group` of workers that can load the same models. Invariants: `ready_on(model)`
matches the latest reports; a group's request count (`outstanding`) is the sum over its members. A `FleetListener` is notified when a
candidate's request count may have decreased, but not when it increased (see `LoadIndex`).

A worker's further replicas of a model have candidates too. They are in `ready_on` and `loading_on`, but in no group, and do not "join".
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain
from typing import Protocol

from roost.cluster.model_spec import is_external
from roost.cluster.models.known_models import SharedCatalogue
from roost.cluster.replica import ModelOrReplica, Replica, further_replicas, worker_of
from roost.cluster.tracking.worker_entry import unpinned_memory
from roost.cluster.tracking.worker_memory import fits_unpinned, has_gpu_for, pinned_ram_bytes, unpinned_pools
from roost.cluster.view import ClusterView, WorkerEntry, fits
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelPhase, ReportDelta, WorkerState
from roost.scheduler.state.candidate import Candidate, Group, GroupKey
from roost.scheduler.state.contexts import Contexts
from roost.scheduler.state.replica_entries import is_outdated, replica_entry
from roost.scheduler.state.reported_conversations import ReportedConversations
from roost.scheduler.state.reservations import Reservations
from roost.scheduler.state.stuck_replicas import StuckReplicas
from roost.scheduler.state.vacancies import vacancies_on
from roost.scheduler.tuning.rules import RuleSwitches
from roost.scheduler.tuning.values import Tuning

_NO_CANDIDATES: Mapping[str, Candidate] = {}
_READY = ModelPhase.READY  # cached: enum member lookup is too slow for every model of every report


class FleetListener(Protocol):
    """Receives changes to the set of available workers and their models, to keep a policy's index up to date."""

    def on_joined(self, candidate: Candidate) -> None:
        """Handle a worker that became available. `on_model_ready` follows for each of its ready models."""

    def on_left(self, candidate: Candidate) -> None:
        """Handle a worker that is no longer available. `on_model_lost` was already called for each of its ready models."""

    def on_load_decreased(self, candidate: Candidate) -> None:
        """Called when a worker may have become less busy, with fewer queued or running requests."""

    def on_model_ready(self, candidate: Candidate, model: str) -> None:
        """Handle a model that has finished loading on the worker and can serve requests."""

    def on_model_lost(self, candidate: Candidate, model: str) -> None:
        """Handle a model that can no longer serve requests on the worker, for example because it was evicted."""


class Fleet:
    """The workers that can take new requests, indexed by name, by the models that they have loaded and by those that they can load."""

    def __init__(
        self,
        view: ClusterView,
        reservations: Reservations,
        tuning: Tuning,
        rules: RuleSwitches,
        is_in_backoff: Callable[[Replica, Candidate], bool],
    ) -> None:
        self.tuning = tuning
        self.rules = rules
        self._view = view
        self.storage = view.storage
        self.conversations = ReportedConversations()
        self.stuck = StuckReplicas()
        self.first_report_at = math.inf
        self._reservations = reservations
        self.lacking_gpu: dict[str, dict[str, Candidate]] = {}  # by model: the workers that have lost its GPUs
        self._gpu_workers: set[str] = set()
        self._candidates: dict[str, Candidate] = {}
        self._by_shared_ram: dict[str, dict[str, Candidate]] = {}
        self._draining: dict[str, WorkerEntry] = {}
        self._groups: dict[GroupKey, Group] = {}
        self._groups_by_model: dict[str, list[Group]] = {}
        self._open_groups: list[Group] = []
        self._ready_on: dict[str, dict[str, Candidate]] = {}
        self._loading_on: dict[str, dict[str, Candidate]] = {}
        self._listeners: list[FleetListener] = []
        self.is_in_backoff = is_in_backoff  # whether a worker's failures under this name keep it unused
        self.contexts = Contexts(self.groups_for, self.candidates)

    # --- queries ---

    def subscribe(self, listener: FleetListener) -> None:
        """Register a listener, and notify it of every current worker and its ready models."""
        self._listeners.append(listener)
        for candidate in self._candidates.values():
            listener.on_joined(candidate)
            for model in sorted(candidate.ready):
                listener.on_model_ready(candidate, model)
            for replica in candidate.further.values():
                for model in replica.ready:
                    listener.on_model_ready(replica, model)

    def get(self, node_id: str) -> Candidate | None:
        return self._candidates.get(node_id)

    def address(self, place: str, name: str) -> tuple[str, ModelOrReplica]:
        """Return the worker for a command about the model's replica in this place, and what the command must name."""
        replica = self.at(place, name)
        return (worker_of(place), name) if replica is None else (replica.node_id, replica.address_of(name))

    def at(self, place: str, model: str) -> Candidate | None:
        """Return the candidate for a model's replica in this place, which may be vacant. Return None if its worker is not available."""
        worker = self._candidates.get(place)
        if worker is not None:
            return worker
        node_id, _, number = place.partition("#")
        worker = self._candidates.get(node_id)
        return None if worker is None else worker.record_of(Replica(model, int(number)))

    def loader_on(self, worker: Candidate, model: str) -> Candidate | None:
        """Return the candidate by which to price a load of the model on this worker, a wake if there is one, or None."""
        return next(iter(self.loaders_on(worker, model)), None)

    def loaders_on(self, worker: Candidate, model: str) -> Sequence[Candidate]:
        """Return each way to load the model on this worker. A sleeper is bound to its GPUs, so a start on others is one too."""
        is_first = not (worker.has_or_loads(model) or model in worker.replicated)
        if is_first and not (worker.has_several_gpus and Replica(model) in worker.sleepers):
            return (worker,)
        is_failing = bool(worker.state.failing) and self.is_in_backoff(further_replicas(model), worker)
        found = [] if is_failing else vacancies_on(worker, model)
        return found or ((worker,) if is_first else ())

    def loaders(self, model: str, fits: Callable[[Candidate, str], bool] | None = None) -> list[Candidate]:
        """Return one of `loaders_on` for each worker that can load the model: the first that `fits`, or else the first."""
        found = [self.loaders_on(each, model) for group in self.groups_for(model) for each in group.members]
        return [next((way for way in ways if fits is None or fits(way, model)), ways[0]) for ways in found if ways]

    def candidates(self) -> Iterable[Candidate]:
        """Return all workers that can take new requests, in the order in which they joined."""
        return self._candidates.values()

    def __len__(self) -> int:
        return len(self._candidates)

    def sharing_ram_with(self, candidate: Candidate) -> Sequence[Candidate]:
        """Return the available workers that share this worker's RAM, itself included, sorted by name."""
        workers = self._by_shared_ram.get(candidate.state.shared_ram_id)
        return [candidate] if workers is None else [workers[name] for name in sorted(workers)]

    def memory_share(self, candidate: Candidate) -> float:
        """Return the part of a worker's memory that counts as its own in a sum over all workers."""
        state = candidate.state
        if not state.shared_ram_id or state.pools:
            return 1.0
        return min(1.0, state.shared_ram_bytes / len(self.sharing_ram_with(candidate)) / max(1, state.memory_capacity_bytes))

    def groups(self) -> Iterable[Group]:
        return self._groups.values()

    def groups_for(self, model: str) -> Sequence[Group]:
        """Return the groups of workers that can serve the model. The workers of a group can all load the same models."""
        named = self._groups_by_model.get(model, [])
        return self._with_open_groups(named, model) if self._open_groups else named

    def _with_open_groups(self, named: list[Group], model: str) -> Sequence[Group]:
        size_bytes = self._size_of(model)
        return named + [group for group in self._open_groups if fits(size_bytes, group.max_model_bytes) and group not in named]

    def ready_on(self, model: str) -> Mapping[str, Candidate]:
        """Return the model's loaded replicas on available workers, by place. The place of a worker's first replica is its name."""
        return self._ready_on.get(model, _NO_CANDIDATES)

    def has_ready(self, model: str) -> bool:
        """Return whether any available worker has the model loaded."""
        return model in self._ready_on

    def loading_on(self, model: str) -> Mapping[str, Candidate]:
        """Return the model's loading replicas on available workers, by place."""
        return self._loading_on.get(model, _NO_CANDIDATES)

    def about_to_load(self, model: str) -> Sequence[Candidate]:
        """Return the model's replicas whose load was ordered, but has not been reported yet."""
        places = self._reservations.about_to_load(model)
        return [candidate for place in places if (candidate := self.at(place, model)) is not None] if places else ()

    def replica_count(self, model: str) -> int:
        """Count the model's loaded and loading replicas on available workers."""
        return len(self.ready_on(model)) + len(self.loading_on(model))

    def working_count(self, model: str) -> int:
        """Count the model's loaded replicas that are not stuck."""
        return len(self.ready_on(model)) - len(self.stuck.of(model))

    def has_one_caller(self, model: str) -> bool:
        """Return whether every worker with the model has lately seen one request at a time. False if that is not known."""
        ready, loading = self.ready_on(model), self.loading_on(model)
        return bool(ready or loading) and all(each.state.models[model].is_lone for each in chain(ready.values(), loading.values()))

    def bounded_models(self) -> Sequence[CatalogueModel]:
        """Return the models that have a configured minimum or maximum replica count (`min_copies`, `max_copies`)."""
        return self._view.bounded_models

    def is_at_min_replicas(self, model: str) -> bool:
        """Return whether evicting a replica would leave the model below its configured minimum replica count."""
        known = self._view.model(model) if self._view.bounded_models else None
        return known is not None and self.replica_count(known.name) <= known.min_copies

    def can_add_replica(self, model: str) -> bool:
        """Return whether the model's configured maximum replica count allows another replica. One without its GPU may be replaced."""
        known = self._view.model(model) if self._view.bounded_models else None
        if known is None or not known.max_copies:
            return True
        on_cpu = sum([model in each.state.models for each in self.lacking_gpu.get(model, _NO_CANDIDATES).values()])
        can_replace = on_cpu > 0 and any(has_gpu_for(each.entry, model) for group in self.groups_for(model) for each in group.members)
        return self.replica_count(model) - (on_cpu if can_replace else 0) < known.max_copies

    def lacks_gpu(self, node_id: str, model: str) -> bool:
        """Return whether a worker has lost the GPUs that the model would use there."""
        return node_id in self.lacking_gpu.get(model, _NO_CANDIDATES)

    @property
    def has_gpus_and_cpus(self) -> bool:
        """Whether some of the available workers have a GPU, and some have none."""
        return 0 < len(self._gpu_workers) < len(self._candidates)

    def min_replicas(self, model: str) -> int:
        """Return the model's configured minimum replica count."""
        known = self._view.model(model) if self._view.bounded_models else None
        return 0 if known is None else known.min_copies

    def can_replicate(self, model: str) -> bool:
        """Return whether a worker with several GPUs can hold several replicas of the model."""
        known = self._view.model(model)
        return known is not None and known.can_replicate

    def is_variant(self, name: str) -> bool:
        """Return whether the name is a model's own weights with other request settings, which need no load."""
        return (known := self._view.model(name)) is not None and known.is_variant

    def is_external(self, model: str) -> bool:
        """Return whether the model's server runs outside Roost, so that a worker only connects to it."""
        return (known := self._view.model(model)) is not None and is_external(known)

    def cold_start_worth_s(self, model: str) -> float:
        """Return how many seconds the model is worth keeping idle in memory to avoid one cold start, as configured; 0.0 if unset."""
        known = self._view.model(model)
        return 0.0 if known is None else known.cold_start_worth_s

    def ready_models(self) -> Iterable[str]:
        """Return every model that is loaded on at least one available worker."""
        return self._ready_on.keys()

    def ready_models_on(self, node_id: str) -> AbstractSet[str]:
        """Return the models that are ready on a worker; empty if the worker cannot take new requests."""
        candidate = self.get(node_id)
        if candidate is None:
            return frozenset()
        return set(candidate.ready).union(*[each.ready for each in candidate.further.values()]) if candidate.further else candidate.ready

    def next_ready_in_s(self, models: Iterable[str]) -> float | None:
        """Return the time until the first load in progress of any of these models ends, or None if none is loading."""
        loading = [each.state.models[model] for model in models for each in self.loading_on(model).values()]
        return min((status.ready_in_s for status in loading), default=None)

    def slots(self) -> int:
        """Return how many requests all available workers together can run concurrently."""
        return sum(candidate.state.slots for candidate in self.candidates())

    def draining(self) -> Mapping[str, WorkerEntry]:
        """Return the live workers that are draining, by node_id."""
        return self._draining

    def ready_since(self) -> Iterable[tuple[str, Mapping[Replica, float]]]:
        """Return, for each available worker, the time at which each of its models was first reported as loaded."""
        return ((name, since) for name, candidate in self._candidates.items() if (since := candidate.all_ready_since()))

    # --- updates ---

    def entry_changed(self, before: WorkerEntry | None, after: WorkerEntry | None, delta: ReportDelta | None) -> None:
        """Add, update or remove a worker after the scheduler's record of it changed from `before` to `after` (None if removed)."""
        entry = after or before
        if entry is None:
            return
        node_id = entry.state.node_id
        if before is None:
            self.first_report_at = min(self.first_report_at, entry.received_at)
        if entry.state.conversations or (before is not None and before.state.conversations):
            self.conversations.update(node_id, after)
        candidate = self._candidates.get(node_id)
        if self._draining:
            self._draining.pop(node_id, None)
        self._apply_entry(candidate, after, delta)
        self.stuck.update(node_id, self._candidates.get(node_id))
        if entry.state.shared_ram_id and (entry.state.pinned_bytes or (before is not None and before.state.pinned_bytes)):
            for sibling in list(self._by_shared_ram.get(entry.state.shared_ram_id, _NO_CANDIDATES).values()):
                if sibling.unpinned_bytes != self._unpinned_bytes(sibling.entry.state):
                    self._update(sibling, sibling.entry, None)

    def _apply_entry(self, candidate: Candidate | None, after: WorkerEntry | None, delta: ReportDelta | None) -> None:
        if after is not None and after.is_available:
            if candidate is None:
                self._join(Candidate(after, self._reservations.totals(after.node_id)))
            else:
                self._update(candidate, after, delta)
            return
        if candidate is not None:
            self._leave(candidate)
        if after is not None and after.liveness is Liveness.LIVE:
            self._draining[after.node_id] = after

    def _unpinned_bytes(self, state: WorkerState) -> int:
        """Return the memory that no pinned model holds, on the worker or on those that share its RAM: at least 1, or 0 if unknown."""
        if not state.shared_ram_id or state.pools:
            return unpinned_memory(state)
        workers = self._by_shared_ram.get(state.shared_ram_id, _NO_CANDIDATES)
        others_bytes = sum([pinned_ram_bytes(each.entry.state) for name, each in workers.items() if name != state.node_id])
        return max(1, min(unpinned_memory(state), state.shared_ram_bytes - state.pinned_bytes - others_bytes))

    def recount(self, node_id: str) -> None:
        """Recount a worker's requests after some that were routed to it arrived or timed out. Notify listeners if the count fell."""
        candidate = self._candidates.get(node_id)
        if candidate is None:
            return
        self._recount(candidate)
        for replica in candidate.further.values():
            if replica.queue_depth != replica.state.queue_depth:
                self._recount(replica)

    def _recount(self, candidate: Candidate) -> None:
        if candidate.recount():
            for listener in self._listeners:
                listener.on_load_decreased(candidate)

    def _join(self, candidate: Candidate) -> None:
        self._candidates[candidate.node_id] = candidate
        self.contexts.clear()
        if candidate.state.pools:
            self._gpu_workers.add(candidate.node_id)
        if candidate.state.shared_ram_id:
            self._by_shared_ram.setdefault(candidate.state.shared_ram_id, {})[candidate.node_id] = candidate
        for model in _lacking_gpu(candidate):
            self.lacking_gpu.setdefault(model, {})[candidate.node_id] = candidate
        self._group_of(candidate).add(candidate)
        if candidate.state.shared_ram_id:
            candidate.update(candidate.entry, self._unpinned_bytes(candidate.entry.state), None)
        for listener in self._listeners:
            listener.on_joined(candidate)
        self._set_ready(candidate, is_new=True)
        if candidate.replicated:
            self._update_further(candidate, is_new=True)

    def _leave(self, candidate: Candidate) -> None:
        for each in (candidate, *candidate.further.values()):
            for model in sorted(each.ready):
                self._remove_ready(each, model)
            for model in each.loading:
                _unlist(self._loading_on, model, each)
        for listener in self._listeners:
            listener.on_left(candidate)
        del self._candidates[candidate.node_id]
        self.contexts.clear()
        self._gpu_workers.discard(candidate.node_id)
        if candidate.state.shared_ram_id:
            _unlist(self._by_shared_ram, candidate.state.shared_ram_id, candidate)
        for model in _lacking_gpu(candidate):
            _unlist(self.lacking_gpu, model, candidate)
        group = candidate.group
        group.remove(candidate)
        if not group.members:
            self._drop_group(group)

    def _update(self, candidate: Candidate, entry: WorkerEntry, delta: ReportDelta | None) -> None:
        """Apply a newer report from a worker that is still available for new requests."""
        unpinned = self._unpinned_bytes(entry.state)
        same_models = (
            delta is not None and len(entry.state.pools) <= 2 and not candidate.further and _has_same_models(candidate, entry.state, delta)
        )
        if self._changes_group(candidate, entry, unpinned, same_models=same_models):
            self._leave(candidate)
            moved = Candidate(entry, candidate.reserved)
            moved.restore(candidate.all_ready_since())
            self._join(moved)
            return
        candidate.update(entry, unpinned, delta)
        if not same_models:
            self._set_ready(candidate, is_new=False)
        for listener in self._listeners:
            listener.on_load_decreased(candidate)
        if candidate.replicated or candidate.further:
            self._update_further(candidate, is_new=False)

    def _update_further(self, worker: Candidate, *, is_new: bool) -> None:
        """Bring the candidates of a worker's further replicas in line with its report, and drop those that nothing refers to."""
        state = worker.state
        statuses = {each.replica: each for each in worker.statuses if each.number > 1}
        for replica in [each for each in statuses if each not in worker.further]:
            self._set_ready(worker.record_of(replica), is_new=is_new)
        for replica, record in list(worker.further.items()):
            if is_outdated(record.state, state, statuses.get(replica)):
                record.update(replica_entry(worker.entry, state, replica), 0, None)
                self._set_ready(record, is_new=is_new)
                for listener in self._listeners:
                    listener.on_load_decreased(record)
            elif record.queue_depth != record.state.queue_depth:
                self._recount(record)
            if replica not in statuses and not record.reserved.count:
                del worker.further[replica]

    def _set_ready(self, candidate: Candidate, *, is_new: bool) -> None:
        """Update the indexes of which models this worker has loaded or is loading. `is_new` means that it has just joined."""
        models = candidate.state.models
        ready = {name for name, status in models.items() if status.phase is _READY}
        if len(ready) != len(models) or candidate.loading:
            self._set_loading(candidate, models.keys() - ready)
        if ready == candidate.ready:
            return
        lost, gained = candidate.set_ready(ready, is_new=is_new)
        for model in sorted(lost):  # sorted for reproducibility: set order differs between processes
            self._remove_ready(candidate, model)
        for model in sorted(gained):
            self._ready_on.setdefault(model, {})[candidate.place] = candidate
            for listener in self._listeners:
                listener.on_model_ready(candidate, model)

    def _set_loading(self, candidate: Candidate, loading: AbstractSet[str]) -> None:
        before = candidate.set_loading(loading)
        for model in before - loading:
            _unlist(self._loading_on, model, candidate)
        for model in loading - before:
            self._loading_on.setdefault(model, {})[candidate.place] = candidate

    def _remove_ready(self, candidate: Candidate, model: str) -> None:
        for listener in self._listeners:
            listener.on_model_lost(candidate, model)
        _unlist(self._ready_on, model, candidate)

    # --- groups -----------------------------------------------------------------------------------

    def _changes_group(self, candidate: Candidate, entry: WorkerEntry, unpinned: int, *, same_models: bool) -> bool:
        before, state = candidate.entry, entry.state
        if entry.catalogue is not before.catalogue or bool(state.pools) != bool(before.state.pools):
            return True
        if state.shared_ram_id != before.state.shared_ram_id:
            return True
        same_pools = unpinned_pools(state) == candidate.unpinned_pools if state.pools else not candidate.unpinned_pools
        if same_pools and unpinned == candidate.unpinned_bytes and (same_models or state.models.keys() == before.state.models.keys()):
            return False
        return self._key_of(entry) != candidate.group.key

    def _group_of(self, candidate: Candidate) -> Group:
        key = self._key_of(candidate.entry)
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = Group(key)
            for model in group.loadable:
                self._groups_by_model.setdefault(model, []).append(group)
            if group.is_open:
                self._open_groups.append(group)
        return group

    def _key_of(self, entry: WorkerEntry) -> GroupKey:
        """Return the key that groups workers by the models that they can serve: those loaded, plus those that fit after evictions."""
        state, unpinned = entry.state, self._unpinned_bytes(entry.state)
        if entry.catalogue is not None:
            loadable = _fitting(entry.catalogue, unpinned, unpinned_pools(state))
            return GroupKey(loadable if state.models.keys() <= loadable else loadable.union(state.models))
        unfitting = {name for name in state.models if not fits(self._size_of(name), unpinned)}
        return GroupKey(frozenset(unfitting), is_open=True, max_model_bytes=unpinned)

    def _size_of(self, model: str) -> int:
        known = self._view.model(model)
        return 0 if known is None else known.size_bytes

    def _drop_group(self, group: Group) -> None:
        del self._groups[group.key]
        for model in group.loadable:
            self._groups_by_model[model].remove(group)
            if not self._groups_by_model[model]:
                del self._groups_by_model[model]
        if group.is_open:
            self._open_groups.remove(group)


def _has_same_models(candidate: Candidate, state: WorkerState, delta: ReportDelta) -> bool:
    """Return whether a worker's loaded and loading models are unchanged in its new report.

    Only the models that `delta` lists as possibly changed are checked.
    """
    models, ready, loading = state.models, candidate.ready, candidate.loading
    for name in delta.changed_models:
        status = models.get(name)
        if status is None:
            if name in ready or name in loading:
                return False
        elif name not in (ready if status.phase is _READY else loading):
            return False
    return True


def _lacking_gpu(candidate: Candidate) -> tuple[str, ...]:
    catalogue = candidate.entry.catalogue  # a worker whose catalogue changes leaves and joins again
    return () if catalogue is None else catalogue.lacking_gpu


def _unlist(table: dict[str, dict[str, Candidate]], model: str, candidate: Candidate) -> None:
    holders = table[model]
    del holders[candidate.place]
    if not holders:
        del table[model]


def _fitting(catalogue: SharedCatalogue, unpinned: int, pools: tuple[int, ...]) -> frozenset[str]:
    """Return the models in `catalogue` that would fit on a worker after it evicted every model that is not pinned.

    `unpinned` is the total bytes that would then be free. `pools` gives the free bytes of the host and of each GPU, or is empty on a
    CPU-only worker.
    """
    if not pools and not catalogue.needs_gpu and fits(catalogue.largest_bytes, unpinned):
        return catalogue.names
    too_large = [names for holding, names in catalogue.names_by_holding.items() if not fits_unpinned(holding, unpinned, pools)]
    return catalogue.names.difference(*too_large) if too_large else catalogue.names
