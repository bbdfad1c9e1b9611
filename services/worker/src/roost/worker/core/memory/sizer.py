"""Collect the inputs of `choose` from the model cache, for a load that waits and for a restart that is being considered."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import reduce
from itertools import islice

from roost.cluster.catalogue import Catalogue
from roost.cluster.memory.card_choice import MAX_ABSENT, CardPreference, card_preference
from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.models.builtin_models import unlisted_names
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import ModelOrReplica, Replica
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.cache.sleep import growth, needs_of, residue_on
from roost.worker.core.cache.table import ResidencyTable
from roost.worker.core.memory.choice import Claim, MemoryChoice, MemoryView, Returning, SurplusCache, choose, sizes_for
from roost.worker.core.memory.demand import NEXT_TURN_SHARE, RecentDemand
from roost.worker.core.memory.encoders import EncoderWork
from roost.worker.core.memory.options import NO_NEED, CacheNeed, ModelOptions, RunOption

MAX_RESIDUES = 2  # so that a model can take turns with two others, and none is parked


@dataclass(frozen=True, slots=True)
class SizedModels:
    """The catalogue, each model's options (None if it has only the one that its entry describes), and its restart time in seconds."""

    catalogue: Catalogue
    options_of: Callable[[Replica], ModelOptions | None]
    restart_s: Callable[[str], float]


class ModelSizer:
    """Puts questions to `choose`, and changes nothing. `is_protected` says whether background work must leave a model alone."""

    def __init__(
        self, table: ResidencyTable, models: SizedModels, is_protected: Callable[[Residency, float], bool], *, may_sleep: bool = False
    ) -> None:
        self._may_sleep = may_sleep
        self.options_of = models.options_of
        self.demand: defaultdict[Replica, RecentDemand] = defaultdict(RecentDemand)
        self.encoders = EncoderWork()
        self._table = table
        self._catalogue = models.catalogue
        self._restart_s = models.restart_s
        self._is_protected = is_protected

    def for_load(self, head: Residency, now: float, *, may_evict_idle: bool = True) -> MemoryChoice | None:
        """Choose for the load at the head of the queue. Return None if neither it nor a loaded model has a choice."""
        resident = self._table.resident.get(head.replica)
        is_asleep = resident is not None and resident.awake is not None  # it wakes with the size that it had
        options = None if is_asleep else self.options_of(head.replica)
        if options is None:
            if all(each.option is None for each in self._table.resident.values()):
                return None
            options = ModelOptions.fixed(needs_of(head, resident))
        need = reduce(CacheNeed.merged, (lease.need for lease in head.leases), NO_NEED)
        is_generous = not (head.is_frugal or head.is_retry)
        claim = self._claim(head.replica, options, need, now, is_generous=is_generous)
        view = self._view(head.replica, options, now, need.required if head.is_restart else 0, is_background=head.urgency == BACKGROUND)
        if options.sizes.covering(0).is_paged and is_generous and head.urgency != BACKGROUND:
            claim = claim._replace(need=self._with_usual_size(head, claim, now))
        is_at_others_cost = head.is_frugal and options.sizes.covering(0).is_paged  # and it would take a minute to give a surplus back
        if is_at_others_cost or (head.displaced and self._could_return(head.displaced, options.sizes.covering(need.required), view)):
            claim = claim._replace(need=claim.need._replace(ample=0), is_generous=False)
        choice = choose(claim, view if may_evict_idle else view._replace(without_idle=None))
        return choice._replace(is_for_agents=claim.need.spare > 0)

    def _with_usual_size(self, head: Residency, claim: Claim, now: float) -> CacheNeed:
        """Return the need of a server that is slow to grow, and is therefore offered its last size.

        If several requests wait, it has earned what its recent ones have needed. A further replica has earned as much as one that has
        grown, or it would be of little use.
        """
        replica = head.replica
        demand = self._demand_of(replica) or RecentDemand()
        siblings = [each.option.tokens for each in self._table.siblings(replica) if each.option is not None]
        sibling_tokens = max([demand.peer_tokens, *siblings])
        tokens = min(self.recent_tokens(replica, now), demand.sized_tokens) if len(head.leases) > 1 else 0
        if sibling_tokens >= 2 * claim.options.sizes.least:
            tokens = max(tokens, sibling_tokens)
        return claim.need.merged(CacheNeed(likely=tokens, ample=demand.sized_tokens, is_earned=tokens > claim.need.likely))

    def _could_return(self, displaced: tuple[ModelOrReplica, ...], option: RunOption, view: MemoryView) -> bool:
        """Return whether other workers' models that gave way to a load could come back beside it, with smaller caches.

        The load must then leave them the space. Otherwise they would evict each other at every request.
        """
        specs = [self._catalogue.get(name) for name in displaced if isinstance(name, str) and name in self._catalogue]
        free = view.free.copy()
        free.claim(option.holding)
        return any(free.has_space_for(Holding(spec.memory_bytes, spec.footprint)) for spec in specs)

    def for_restart(
        self, replica: Replica, options: ModelOptions, need: CacheNeed, now: float, *, is_background: bool = False
    ) -> MemoryChoice:
        """Choose for a loaded model, as if it restarted now."""
        claim = self._claim(replica, options, need, now)
        return choose(claim, self._view(replica, options, now, need.required, is_background=is_background))

    def for_start(self, replica: Replica, options: ModelOptions, need: CacheNeed, now: float) -> MemoryChoice:
        """Choose for a further replica, as if it started now beside its siblings."""
        return choose(self._claim(replica, options, need, now), self._view(replica, options, now))

    def fits_without_idle(self, replica: Replica, options: ModelOptions, option: RunOption, now: float) -> bool:
        """Return whether a loaded model could restart with `option` if only idle models were evicted."""
        view = self._view(replica, options, now)
        return (view.without_idle or view.free).has_space_for(option.holding)

    def least(self, replica: Replica, options: ModelOptions, now: float) -> RunOption:
        """Return the option with the least cache, on the device that the model would get now."""
        sizes = options.sizes
        if options.on_cpu is not None:
            sizes = sizes_for(self._claim(replica, options, NO_NEED, now), self._view(replica, options, now))
        return sizes.covering(0)

    def recent_tokens(self, replica: Replica, now: float) -> int:
        """Return the cache that the model's recent requests have needed."""
        demand = self._demand_of(replica)
        return 0 if demand is None else demand.tokens(now, self._restart_s(replica.model))

    def sized_tokens(self, model: str) -> int:
        """Return the paged cache that a model's next load gets if memory is free, or 0 if it has never been resized."""
        demand = self.demand.get(Replica(model))
        return 0 if demand is None else demand.sized_tokens

    def agent_need(self, replica: Replica, now: float) -> CacheNeed:
        """Return the need of the model's latest agent, or NO_NEED if none has used it lately."""
        demand = self._demand_of(replica)
        return NO_NEED if demand is None else demand.agent_need(now, self._restart_s(replica.model))

    def _demand_of(self, replica: Replica) -> RecentDemand | None:
        """Return a replica's demand. A new one expects that of its model's first."""
        return self.demand.get(replica) or self.demand.get(Replica(replica.model))

    def without_surplus(self, residency: Residency, now: float, *, keeps_tool_call: bool = False) -> RunOption | None:
        """Return the option that an idle model could shrink to, or None if it has no spare cache."""
        running = residency.option
        if running is None or residency.stage is not Stage.READY or residency.is_in_use or residency.is_stuck:
            return None
        if residency.model in self._catalogue.retired:  # a removed model restarts only to finish a request
            return None
        options = self.options_of(residency.replica)
        if options is None or residency.replica in self._table.waiting:
            return None
        sizes = options.on_cpu if running.is_on_cpu and options.on_cpu is not None else options.sizes
        tokens = self.recent_tokens(residency.replica, now)
        if keeps_tool_call and not running.is_paged:
            tokens = max(tokens, round((1 + NEXT_TURN_SHARE) * self.agent_need(residency.replica, now).likely))
        smaller = sizes.covering(tokens)
        if not running.is_paged:
            return smaller if smaller.tokens < running.tokens else None
        # It must not be away for longer than it has been idle, or for little.
        has_rested = now - residency.idle_since >= self._restart_s(residency.model)
        return smaller if has_rested and 2 * smaller.tokens <= sizes.tokens_of(running) else None

    def can_replicate(self, model: str) -> bool:
        """Return whether the model's present entry allows several replicas."""
        return self._catalogue.get(model).can_replicate

    def forget(self, name: str) -> None:
        """Drop what is known of a model that was removed."""
        for replica in [each for each in self.demand if each.model == name]:
            del self.demand[replica]
        self.encoders.forget(name)

    def _claim(self, replica: Replica, options: ModelOptions, need: CacheNeed, now: float, *, is_generous: bool = True) -> Claim:
        need = need.merged(CacheNeed(ample=self.recent_tokens(replica, now), spare=self.agent_need(replica, now).spare))
        if options.on_cpu is None:
            return Claim(options, need, is_generous)
        rival = self._rival()
        swap_s = self._restart_s(replica.model) + (self._restart_s(rival) if rival else 0.0)
        return Claim(options, need, is_generous, self.encoders.is_worth_a_swap(replica.model, swap_s))

    def _view(self, replica: Replica, options: ModelOptions, now: float, required: int = 0, *, is_background: bool = False) -> MemoryView:
        """Return the memory as a load sees it. Its siblings keep their GPUs, unless a cache of `required` tokens needs them."""
        budget = self._table.budget
        others = [each for each in self._table.resident.values() if _stays_beside(each, replica)]
        free = budget.free_beside(others, budget.share.now_bytes)
        for waiting in self._table.waiting.values():
            if waiting.replica != replica:
                free.claim(self._least_of_waiting(waiting))
        kept = [each for each in others if each.is_fixed or each.replica == replica]
        shrinkable = [each for each in others if each.model != replica.model or each.replica == replica]
        if is_background:
            kept += [each for each in others if each not in kept and self._is_protected(each, now)]
            shrinkable = [each for each in shrinkable if each not in kept]
        surpluses = self._surpluses(shrinkable, now, keeps_tool_call=True)
        last_surpluses = self._surpluses(shrinkable, now, keeps_tool_call=False)
        unloaded = self._unloaded(replica.model) if options.start_tokens else {}
        returning, idle, residue_bytes = None, [], 0
        if options.sizes.covering(0).is_paged:
            if self._may_sleep:
                gpu_bytes = max([pool.capacity_bytes for pool in budget.pools[1:]], default=0)
                rivals = [name for name in unloaded if self._catalogue.get(name).options.get("sleep") is not False]
                residue_bytes = min(MAX_RESIDUES, len(rivals)) * residue_on(gpu_bytes)
            unloaded |= self._wake_needs(replica.model)
            returning = self._returning(unloaded, shrinkable, now)
            idle = [each for each in shrinkable if each not in kept and self._is_idle(each, now)]
        without_idle = free.copy()
        for each in idle:
            without_idle.give(each.holding)
        has_others = bool(others or self._table.waiting.keys() - {replica})
        reclaimable = budget.free_beside(kept, budget.share.background_bytes if is_background else budget.share.most_bytes)
        leaving = self._table.siblings_to_displace(replica, options.sizes.covering(required).holding, kept) if required else ()
        for card in self._table.sibling_cards(replica, leaving):
            free.cards[card] = reclaimable.cards[card] = without_idle.cards[card] = 0
        beside_rival = self._beside_rival(options, free)
        view = MemoryView(free, reclaimable, surpluses, list(unloaded.values()), beside_rival, has_others, last_surpluses, returning)
        view = view._replace(residue_bytes=residue_bytes)
        if not idle:
            return view
        return view._replace(idle=[each.replica for each in sorted(idle, key=lambda each: each.last_use)], without_idle=without_idle)

    def _wake_needs(self, name: str) -> dict[str, Holding]:
        """Return what the other models that are only asleep need in order to wake. A surplus in its place would be swapped each time."""
        needs = {}
        for each in self._table.resident.values():
            is_only_replica = each.model != name and len(self._table.replicas_of(each.model)) == 1
            if each.stage is Stage.ASLEEP and each.awake is not None and is_only_replica and each.replica not in self._table.waiting:
                needs[each.model] = growth(each.holding, each.awake).on(())
        return needs

    def _returning(self, unloaded: dict[str, Holding], loaded: list[Residency], now: float) -> Returning | None:
        least = {Replica(name): holding for name, holding in unloaded.items() if self.recent_tokens(Replica(name), now)}
        if not least:
            return None
        needed = []
        for replica, holding in least.items():
            option = None if replica in self._table.resident else self._needed(replica, now)  # a sleeper wakes with the size that it had
            needed.append(holding if option is None else option.holding)
        surpluses = []
        for each in loaded:
            option = self._needed(each.replica, now) if each.option is not None and each.awake is None else None
            if option is not None and option.holding.size_bytes < each.size_bytes:
                surpluses.append(SurplusCache(each.replica, each.holding, option))
        return Returning(list(least.values()), needed, surpluses)

    def _needed(self, replica: Replica, now: float) -> RunOption | None:
        """Return the option for a model's recent requests, or None if its size does not depend on them."""
        options = None if replica.model in self._catalogue.retired else self.options_of(replica)
        return None if options is None or options.on_cpu is not None else options.sizes.covering(self.recent_tokens(replica, now))

    def _is_idle(self, residency: Residency, now: float) -> bool:
        if residency.stage is not Stage.READY or residency.is_in_use or residency.replica in self._table.waiting:
            return False
        return not self._is_protected(residency, now)

    def _surpluses(self, models: list[Residency], now: float, *, keeps_tool_call: bool) -> list[SurplusCache]:
        surpluses = []
        for each in sorted(models, key=lambda each: each.last_use):
            smaller = self.without_surplus(each, now, keeps_tool_call=keeps_tool_call)
            if smaller is not None and each.asleep is None:  # else a sleep and a wake are quicker than its restart
                surpluses.append(SurplusCache(each.replica, each.holding, smaller))
        return surpluses

    def _least_of_waiting(self, waiting: Residency) -> Holding:
        """Return the memory that a waiting load needs. Its own `holding` may be that of the larger server which it replaces."""
        options = self.options_of(waiting.replica)
        if options is None or options.on_cpu is not None:
            return waiting.holding
        required = max((lease.need.required for lease in waiting.leases), default=0)
        return options.sizes.covering(required).holding

    def card_preference(self, replica: Replica) -> CardPreference | None:
        """Return what decides among the GPUs that have space for a load, or None if the worker has at most one."""
        table = self._table
        if len(table.budget.pools) <= 2:
            return None
        running = [(each.cards, max(len(each.leases), each.stage is Stage.LOADING)) for each in table.resident.values()]
        absent = [each.footprint.gpu_sizes for each in self._unloaded(replica.model).values() if each.footprint is not None]
        awake = [each.awake.footprint for each in table.resident.values() if each.awake is not None and each.stage is not Stage.LOADING]
        sleeping = [(each.cards, each.gpu_bytes) for each in awake if each is not None]
        return card_preference([pool.capacity_bytes for pool in table.budget.pools[1:]], running, sleeping, absent)

    def _unloaded(self, name: str) -> dict[str, Holding]:
        table = self._table
        hidden = unlisted_names(self._catalogue.names)
        holdings = {}
        for spec in islice(self._catalogue, MAX_ABSENT + len(hidden)):
            is_held = spec.name == name or bool(table.replicas_of(spec.name))
            if is_held or spec.base or not spec.memory_bytes or (spec.is_simulated and spec.name in hidden):
                continue
            holding = Holding(spec.memory_bytes, spec.footprint)
            if table.budget.too_large(spec.name, holding) is None:
                holdings[spec.name] = holding
        return holdings

    def _beside_rival(self, options: ModelOptions, free: FreeMemory) -> FreeMemory | None:
        if options.on_cpu is None or not (rival := self._rival()):
            return None
        spec = self._catalogue.get(rival)
        is_smaller = options.sizes.covering(0).holding.size_bytes < spec.memory_bytes
        if not is_smaller or self._table.budget.too_large("", options.on_cpu.covering(0).holding) is not None:
            return None
        beside = free.copy()
        resident = self._table.resident.get(Replica(rival))
        if Replica(rival) not in self._table.waiting and (resident is None or resident.stage is Stage.CLOSING):
            beside.claim(Holding(spec.memory_bytes, spec.footprint))
        return beside

    def _rival(self) -> str:
        """Return the model that is likely to need the GPUs next: the last one that did, or else the largest. Return "" if there is none."""
        if self.encoders.last_on_gpus in self._catalogue:
            return self.encoders.last_on_gpus
        on_gpus = [spec for spec in self._catalogue if spec.footprint is not None and spec.footprint.gpus]
        for spec in sorted(on_gpus, key=lambda spec: spec.memory_bytes, reverse=True):
            options = self.options_of(Replica(spec.name))
            is_encoder = options is not None and options.on_cpu is not None
            if not is_encoder and self._table.budget.too_large(spec.name, Holding(spec.memory_bytes, spec.footprint)) is None:
                return spec.name
        return ""


def _stays_beside(residency: Residency, replica: Replica) -> bool:
    """Return whether a cache entry keeps its memory while the model `replica` loads. A model that sleeps or goes to sleep does."""
    if residency.awake is not None or residency.is_stuck:
        return True
    return residency.replica != replica and residency.stage is not Stage.CLOSING
