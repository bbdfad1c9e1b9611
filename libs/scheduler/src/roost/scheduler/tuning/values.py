"""The scheduler's tuning constants, in one immutable value.

Queue limits are in `SchedulerConfig`. Table sizes, cache lifetimes, poll intervals, backoffs and forecast constants are beside their code.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.scheduler.tuning.rules import RULES


@dataclass(frozen=True, slots=True)
class Tuning:
    """The constants and rule switches of a scheduler. Raises InvalidField for an unknown rule or a constant that is not positive.

    A name's ending gives the unit: `_s` is seconds, `_loads` is load times of the model, `_deviations` is standard deviations,
    `_utilization` is a fraction of request slots, and `_ratio`, `_factor`, `_weight`, `_margin` and `_share` are plain multipliers.
    Where a duration has both a `_loads` and an `_s` field, the longer one applies, and the load time is the mean over all models.
    """

    disabled_rules: frozenset[str] = frozenset()  # names from `RULES`

    # --- Order the queue ---
    starvation_min_loads: float = 2.0  # if all models fit, a request should not wait longer to spare others a load
    starvation_min_s: float = 1.0  # one idle report interval, for very fast loads
    starvation_max_cycles: float = 3.0  # rounds of models taking turns in memory; fewer raise the mean wait, more raise p99
    starvation_stretch_share: float = 0.5  # share of the queue timeout that the extra rounds may take
    starvation_latest_share: float = 0.9  # share of the queue timeout; the load must start before requests time out
    tenant_active_loads: float = 2.0  # a tenant competes for its fair share for this long after a placement
    tenant_active_s: float = 10.0  # the minimum of that time, which covers a client's pause between requests

    # --- Estimate demand and durations ---
    demand_window_loads: float = 10.0  # long enough to detect a rate at which an eviction matters, short enough to follow a shift
    demand_window_s: float = 30.0  # the shortest window, and the window until a load time is measured
    silence_requests: float = 5.0  # expected but missing, before traffic counts as stopped; at most 1 Poisson gap in 150 is longer
    shift_deviations: float = 3.5  # standard deviations that mark a shift in demand: 1 false positive in 2,000 checks
    shift_factor: float = 1.5  # the moving average follows smaller changes in a request rate fast enough
    speed_noise_ratio: float = 1.2  # a worker's speeds are its own if they differ by more from those of its kind
    service_deviance: float = 6.0  # marks a rarely used model's service time as its own; noise exceeds it 1 time in 50
    default_service_s: float = 2.0  # until measured: 0.1 s TTFT and 128 tokens at 15 ms (llm-d simulator, "small-l40s")
    default_token_s: float = 1e-4  # until measured: a GPU's prefill, which is the least that a cache saves
    default_step_s: float = 0.015  # until measured: the same source as `default_service_s`
    default_return_share: float = 0.5  # until measured: of the requests with a long prompt, those whose conversation goes on
    cpu_slowdown_factor: float = 10.0  # until both are measured: a CPU's times over a GPU's, about their memory bandwidths
    default_load_bytes_per_s: float = 2.7e9  # until measured: 13.3 GB from NVMe to a GPU in 4.9 s (ServerlessLLM's benchmark)
    llamacpp_start_s: float = 1.0  # until measured: llama.cpp starts a child process before it reads the weights
    llamacpp_load_bytes_per_s: float = 1.0e9  # until measured: with the start, 1.2 s for 253 MB (Gemma 3 270M, 2 cores)
    default_load_s: float = 5.0  # for a model of unknown size: 13.5 GB (7B parameters in 16 bits) at the default speed
    default_adapter_load_s: float = 0.1  # until measured: a LoRA adapter of 250 MB at the default speed

    # --- Price the workers ---
    prefill_share: float = 0.05  # of a service time, if no tokens are known: 0.1 s of 2.0 s (llm-d simulator, "small-l40s")
    displacement_weight: float = 8.0  # a lost conversation's prefill also stalls a batch, and displaces others in its turn
    later_turns_weight: float = 1.5  # the turns that are priced ahead; by then the workers' loads have changed
    stall_share: float = 0.25  # of a prefill, that each resting conversation waits for on average because it returns meanwhile
    overlap_share: float = 0.5  # of its time, that a conversation has a request running
    sharing_factor: float = 2.0  # a request pays n to this negative power of a prefix that n share; 1 leaves replicas idle
    session_share: float = 0.25  # of a lone response's time, by which a session's replica may be dearer than another
    backlog_cost_weight: float = 3.0  # covers requests that arrive before the queues drain; at 8, queues starve
    residency_loads: float = 0.5  # a new replica's minimum stay while the scheduler has requests queued for it
    spare_utilization: float = 0.8  # above this use of the remaining replicas' slots, evicting a replica makes requests wait
    few_slots: int = 3  # with at most this many slots on the remaining replicas, waits start at lower utilization
    few_slots_extra_queue: float = 0.05  # requests; with few slots, a replica is needed if evicting it adds more to the mean queue

    # --- Bind or wait ---
    lookahead_s: float = 0.1  # longest expected wait at a worker: 2 report intervals, so that a freed slot has its next request
    prefetch_replicated_deviations: float = 1.0  # of the slots freed per lookahead, if every worker has the model
    prefetch_queued_deviations: float = 2.0  # the same if the queue can supply all workers; a slot idles 10 ms per request otherwise
    prefetch_max_s: float = 0.3  # a longer queue at the worker gives up too much of late binding
    deferral_factor: float = 1.0  # total wait per second of eviction cost; 1 is the ski rental rule, within twice the optimum
    turn_loads: float = 4.0  # the longest that agents' tasks keep another model waiting; more gains little, and chats wait longer
    tenant_batch_loads: float = 0.5  # a tenant's work sent to wait for a load; at 0, models are evicted before their queue is served

    # --- Replicate ---
    in_use_loads: float = 5.0  # a model is in use for this long after a request, so swaps with a spare take under a third of the time
    in_use_s: float = 30.0  # the minimum of that time, which covers a pause between the turns of a chat
    spare_replica_share: float = 0.5  # of all replicas, that busy models keep as spares when more models are in use than fit
    free_replica_loads: float = 0.3  # cost of a replica in free memory; at 0.1 unneeded replicas load, at 1 the gain is gone
    replacement_margin: float = 1.5  # a replica's gain over the loss of those that it evicts, because both estimates are rough
    busy_utilization: float = 0.6  # above this use of the loading workers' slots, a model's requests will keep waiting
    min_queue_growth: float = 2.0  # least factor by which a load's queue is expected to grow until the load ends
    max_queue_growth: float = 10.0  # the greatest such factor, because the first moments of a load predict little
    replica_headroom: float = 1.5  # free slots to keep, in square roots of the busy slots; 1 request in 12 then finds none
    headroom_min_requests: float = 5.0  # per demand window, before a replica is added ahead of any wait
    surge_requests_per_slot: float = 0.5  # queued requests that show a burst, which request rates show 10 s late
    surge_target_utilization: float = 0.3  # a burst may replace spare replicas only on workers below this; busier ones would thrash
    backed_up_requests_per_slot: float = 0.2  # queued requests that let a model replace spare replicas on a busy worker too
    backed_up_loads: float = 4.0  # the queued work that this also takes; at 2, fast models keep evicting each other
    reserve_min_requests: float = 1.0  # per demand window; no memory is set aside for a model requested less often
    housing_min_utilization: float = 0.3  # with 1-2 slots, about this share of requests already waits
    housing_min_gap: float = 0.2  # utilization gap between the hot worker and a new replica's worker; less is not worth a load
    housing_victim_ratio: float = 0.7  # a replaced model has at most this share of the hot model's utilization, to avoid cycles
    overload_utilization: float = 1.2  # the margin above 1 covers estimation error
    dedicated_utilization: float = 0.6  # a model below this may lose its dedicated worker to an overloaded model

    # --- Migrate running streams ---
    migration_pause_s: float = 0.3  # a stream's pause, without prefill; measured totals are 0.03-0.36 s
    migration_margin: float = 1.25  # staying must cost this many times more than moving, because both estimates are rough
    migration_model_cooldown_loads: float = 3.0  # keeps a model from moving back and forth
    migration_model_cooldown_s: float = 30.0  # the minimum of that time, because clients notice each move
    migration_worker_cooldown_s: float = 1.0  # until the worker's reports show the result
    remaining_share: float = 0.5  # the mean share of a running request that is still to do
    prewarm_likelihood_ratio: float = 2.0  # how much likelier than the evicted model; both probabilities are rough
    release_steady_loads: float = 3.0  # how long a replica must stay unneeded, so that a brief lull evicts nothing
    release_steady_s: float = 30.0  # the minimum of that time

    # --- Sidecars, which schedule independently from stale state ---
    reroute_pause_s: float = 0.02  # time for a re-routed request to reach its next worker
    reroute_load_margin: float = 1.5  # safety factor on the cost of a load elsewhere, including evictions
    reroute_stuck_loads: float = 2.2  # a load that waits behind more than 1 other may move; at 1.5, loads rise by 25%
    reroute_stagger_s: float = 0.6  # per sidecar with a longer queue; by then the target worker has reported what it received

    def __post_init__(self) -> None:
        if unknown := sorted(self.disabled_rules.difference(RULES)):
            raise InvalidField("disabled_rules", f"{unknown[0]!r} is not one of {', '.join(RULES)}")
        for name, number in self._constants().items():
            if not 0 < number < math.inf:
                raise InvalidField(name, f"must be a finite number above 0 (got {number})")

    def changes(self) -> Mapping[str, float | Sequence[str]]:
        """Return the fields that differ from the default, as JSON values. `tuning_with` is the inverse."""
        changed: dict[str, float | Sequence[str]] = {
            name: number for name, number in self._constants().items() if number != getattr(DEFAULT_TUNING, name)
        }
        if self.disabled_rules:
            changed["disabled_rules"] = sorted(self.disabled_rules)
        return changed

    def _constants(self) -> dict[str, float]:
        return {each.name: getattr(self, each.name) for each in fields(self) if each.name != "disabled_rules"}


DEFAULT_TUNING: Final = Tuning()


def tuning_with(changes: Mapping[str, Any]) -> Tuning:
    """Return the scheduler's default tuning settings, overridden by `changes`.

    Unknown names are ignored, so that settings saved by another Roost version still load.
    """
    known = {each.name for each in fields(Tuning)}
    given = {name: setting for name, setting in changes.items() if name in known}
    given["disabled_rules"] = frozenset(given.get("disabled_rules", ())).intersection(RULES)
    return Tuning(**given)
