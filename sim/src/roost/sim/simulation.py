"""The simulator's entry point: describe a cluster and its workload, run it, and read the results."""

import gc
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Literal

from roost.cluster.catalogue import ModelSpec
from roost.cluster.models.groups import ModelGroup
from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.scheduler.registry import DEFAULT_POLICY
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim.batching.prefills import prefill_totals
from roost.sim.batching.server import BATCHING_SLOTS, BatchingServer, Servers
from roost.sim.checks import as_duration, check, check_arrivals, check_prefix_trace, check_storage, checked_servers, checked_trace
from roost.sim.event_queue import EventQueue
from roost.sim.faults import FailingLoads, Fault
from roost.sim.load.agents import AgentLoop
from roost.sim.load.arrivals import Arrivals, ClosedLoop, Renewal
from roost.sim.load.clients import NO_DELAYS, ClientConfig, Clients, Delays
from roost.sim.load.distributions import Distribution, Popularity, uniform
from roost.sim.load.replay import ReplaySource
from roost.sim.load.traffic import AgentSource, ClosedSource, OpenSource, TrafficParts, TrafficSource
from roost.sim.planes import central, gossip
from roost.sim.planes.factory import ControlPlaneBuilder, GossipSetting, SchedulerFactory, choose_view_config
from roost.sim.planes.report_links import Reports
from roost.sim.prefix_trace import PrefixTrace
from roost.sim.request_log import RequestLog
from roost.sim.run import Run
from roost.sim.seeds import rng_for
from roost.sim.workers.batching_timing import BatchingTiming, MixedTiming
from roost.sim.workers.durations import Loads, SampledTiming, TimingModel, TokenTiming
from roost.sim.workers.fault_injection import FaultInjector, WorkerSampler, inject_load_failures
from roost.sim.workers.gpus import GPU_BYTES, SimGpus
from roost.sim.workers.models import catalogue_for, equal_models, speeds_of, worker_config_of
from roost.sim.workers.storage import SimDisk, Storage
from roost.sim.workers.worker import NO_TIERS, UNBOUNDED, SimWorker, SimWorkerConfig, Tier
from roost.sim.workload import Ask, RequestSampler, Tokens, sampled_requests, with_service
from roost.worker.core.published_speeds import SimulatedSpeed

DRAIN_S = 600.0  # time allowed after a timed run's last arrival; requests still open by then are stuck
LAST_REPORTS_S = 0.1  # lets the final reports reach the schedulers, so that their counters are complete
CHECK_EVERY = 256  # events between checks for the end of the run

Progress = Callable[[float, int], None]
"""A callback that periodically receives the virtual time and the number of requests so far."""


class Simulation:
    """A simulation of one cluster under one workload, with one seed. `run` can be called once.

    Rates are per second and times are in seconds. A plain number in place of a distribution means a constant. Raises ValueError or
    InvalidField naming the invalid argument.

    Workload:
    - `arrivals`: `poisson`, `gamma`, `renewal`, `diurnal`, `flash_crowd`, `closed_loop` or `agent_loop`. `trace` gives recorded requests.
      A `PrefixTrace` has their prefixes too. Its models are matched by name, or else dealt out to `models`.
    - `service`: the time per request, as `exponential`, `deterministic`, `gamma_time`, `lognormal`, `uniform_between` or "trace". The
      first token arrives after the fraction `first_token_share` of it. Without `service`, token counts determine the time.
    - `tokens`: prompt and output lengths; by default log-normal, with means 200 and 100.
    - `models`, `popularity`: a count or a list of `ModelSpec`; `zipf`, `uniform` (the default) or `shares`.
    - `groups`: model groups by name. A trace asks for them by number, counting on from the last model.
    - `max_attempts`, `timeout_s`: the clients' limits. The timeout defaults to 300 s, and schedulers see it only if it is set.

    Workers:
    - `workers`, `slots`, `queue_capacity`: the cluster size, and each worker's running and queued requests.
    - `server`: a `BatchingServer`, or one for each worker; the default for a `PrefixTrace`. With it, `slots` defaults to 64, not 1.
      A dict gives some models a server, and leaves the others' times to `service`.
    - `cache_models` or `memory_bytes`: memory per worker. By default all models fit, and start loaded (`warm`) unless there are GPUs.
    - `configs`: each worker's memory, slots and first models, in place of the arguments above and below.
    - `load`: the model load time, or each model's by name; by default computed from its size. `time_scale` multiplies computed times.
    - `gpus`, `gpu_bytes`, `host_bytes`: each worker's GPUs and RAM. A model takes `ModelSpec.gpus` GPUs, or the fewest that hold it.
    - `tiers` makes workers differ in load time and memory. `storage` adds sleep mode, a disk budget and downloads.
      With sleep, its RAM gives the default `host_bytes`, and its physics the default `load`.
    - `faults`: `kill_coordinator`, `restart_coordinator`, `kill_worker`, `restart_worker` and `partition`, joined with `+`.
    - `failing_loads` makes model loads fail. `sample_s` is the interval between samples of worker utilisation.

    Scheduling:
    - `plane`: the mode, "central", "gossip" or "hybrid". `policy`, `plans` and `eviction` take the values of the flags of those names;
      the policy "power-of-N" samples N workers. `tuning` sets the scheduler's constants and turns rules off.
    - `may_queue`: whether requests may queue in the scheduler. `roost simulate` turns this on.
    - `staleness_s`: the interval between updates of the coordinator's worker state; 0 means always current. `reports` simulates real
      worker reports instead, and `delays` adds network delays.
    - `counts_own_decisions`: whether the scheduler counts requests that it has assigned but workers have not yet reported.
    - `entries`: the number of sidecars that clients call (default 16). `gossip_interval_s` overrides the gossip interval.
    - `gossip_model`: "protocol" runs the real gossip protocol, "drawn" samples its delays, and "auto" chooses by cluster size.
    - `granted`: what sidecars know instantly, to measure the cost of gossip delay: "demand", "reservations", "loads" or "news" (reports).
    """

    def __init__(  # noqa: PLR0913, PLR0915  # one call describes the whole experiment
        self,
        *,
        workers: int = 1,
        slots: int | None = None,
        arrivals: Arrivals | ClosedLoop | AgentLoop | Distribution | None = None,
        trace: Iterable[Ask] | PrefixTrace | None = None,
        service: Distribution | float | Literal["trace"] | None = None,
        tokens: Tokens | None = None,
        policy: str = DEFAULT_POLICY,
        plans: tuple[str, ...] = DEFAULT_PLANS,
        plane: str = "central",
        seed: int = 1,
        models: int | Sequence[ModelSpec] = 1,
        popularity: Popularity | None = None,
        cache_models: int | None = None,
        memory_bytes: int | None = None,
        load: Distribution | float | Mapping[str, float] | None = None,
        tiers: Sequence[Tier] = (),
        time_scale: float = 1.0,
        warm: bool | None = None,
        eviction: str = "lru",
        queue_capacity: int = UNBOUNDED,
        staleness_s: float = 0.0,
        counts_own_decisions: bool = True,
        reports: Reports | None = None,
        delays: Delays = NO_DELAYS,
        may_queue: bool = False,
        max_attempts: int = 4,
        timeout_s: float | None = None,
        first_token_share: float = 0.0,
        faults: Iterable[Fault] = (),
        failing_loads: Iterable[FailingLoads] = (),
        sample_s: float = 0.0,
        entries: int = 0,
        gossip_model: str = "auto",
        gossip_interval_s: float = 0.0,
        granted: Iterable[str] = (),
        gpus: int = 0,
        gpu_bytes: int = GPU_BYTES,
        host_bytes: int | None = None,
        storage: Storage = NO_TIERS,
        tuning: Tuning = DEFAULT_TUNING,
        groups: Mapping[str, ModelGroup] | None = None,
        configs: Sequence[SimWorkerConfig] = (),
        server: BatchingServer | Servers | None = None,
    ) -> None:
        check(
            workers=workers,
            slots=slots,
            queue_capacity=queue_capacity,
            max_attempts=max_attempts,
            entries=entries,
            staleness_s=staleness_s,
            sample_s=sample_s,
            gossip_interval_s=gossip_interval_s,
            time_scale=time_scale,
            timeout_s=timeout_s,
            first_token_share=first_token_share,
            plane=plane,
            eviction=eviction,
            gossip_model=gossip_model,
            reports=reports,
            delays=delays,
            tokens=tokens,
            popularity=popularity,
            gpus=gpus,
            gpu_bytes=gpu_bytes,
            host_bytes=host_bytes,
        )
        for tier in tiers:
            check(gpus=tier.gpus)
        check_storage(storage, host_bytes, has_gpus=bool(gpus or any(tier.gpus for tier in tiers)))
        host_bytes = host_bytes or storage.host_bytes
        check_arrivals(arrivals, trace)
        servers = checked_servers(server, workers, has_service=service is not None, has_prefixes=isinstance(trace, PrefixTrace))
        slots = slots or (BATCHING_SLOTS if servers else 1)
        faults = tuple(faults)
        if unknown := sorted({number for fault in faults for number in fault.workers if not 0 <= number < workers}):
            raise ValueError(f"faults name worker {unknown[0]} but there are {workers} workers, numbered from 0")
        self.plane_name, self.policy, self.seed, self.slots = plane, policy, seed, slots
        schedulers = self._schedulers = SchedulerFactory(policy, seed, plans, tuning)
        view_settings = choose_view_config(plane, faults, reports, staleness_s, counts_own=counts_own_decisions)
        central_warm_s = 0.0 if view_settings.reports is None else central.WARM_S
        warm_s = central_warm_s if plane == "central" else gossip.WARM_S
        self.agenda = EventQueue(begins_at=-warm_s)
        specs = equal_models(models, slots) if isinstance(models, int) else tuple(models)
        self.models = specs
        self.is_served_by_tokens = service is None
        if service == "trace" and (trace is None or isinstance(trace, PrefixTrace)):
            raise ValueError("service='trace' takes each request's service_s from a trace; give one that has it")
        drawn_service = None if service is None or service == "trace" else as_duration("service", service)
        uses_pools = gpus or host_bytes or any(tier.gpus for tier in tiers) or any(spec.gpus for spec in specs)
        worker_config = worker_config_of(
            specs,
            slots=slots,
            cache_models=cache_models,
            memory_bytes=memory_bytes,
            warm=bool(warm) if uses_pools else warm,
            eviction=eviction,
            queue_capacity=queue_capacity,
            storage=storage,
        )
        speeds = speeds_of(specs, time_scale)
        load = storage.start_times(specs, time_scale) if load is None else load
        loads = load if load is None or isinstance(load, Mapping) else as_duration("load", load)
        timing = self._timing_model(loads, speeds, servers, first_token_share)
        self._prefills = timing.prefills if isinstance(timing, BatchingTiming) else None
        hardware = SimGpus(gpus, gpu_bytes, host_bytes, limits_total=cache_models is not None or memory_bytes is not None)
        equipped = {tier: hardware.equip(worker_config, tier, specs, groups or {}) for tier in dict.fromkeys(tiers or (Tier(),))}
        setups = [(config, catalogue_for(config, specs)) for config in configs] or [equipped[tier] for tier in tiers or (Tier(),) * workers]
        disks: list[SimDisk] = []
        self.machines = [
            SimWorker(f"worker-{number:0{len(str(workers - 1))}}", number, *setup, timing, self.agenda, disks=disks)
            for number, setup in zip(range(workers), setups, strict=True)
        ]
        for worker in self.machines:
            worker.peers = self.machines
        inject_load_failures(self.machines, failing_loads, [spec.name for spec in specs])
        self.ledger = RequestLog([*(spec.name for spec in specs), *(groups or ())], [worker.node_id for worker in self.machines])
        self.events: list[tuple[float, str]] = []
        setting = GossipSetting(entries, gossip_model, gossip_interval_s, tuple(granted))
        self.plane = ControlPlaneBuilder(self.agenda, self.machines, view_settings, schedulers, self.note).plane(plane, setting)
        self._clients = Clients(
            self.agenda,
            self.plane,
            self.machines,
            self.ledger,
            rng_for(seed, "clients"),
            rng_for(seed, "delays"),
            delays=delays,
            config=ClientConfig(max_attempts, timeout_s, may_queue),
        )
        self._fault_injector = FaultInjector(self.agenda, self.machines, self.plane, self._clients, faults, self.note)
        self._sampler = WorkerSampler(self.agenda, self.machines, slots=slots, every_s=sample_s)
        popularity = popularity or uniform(len(specs))
        if len(popularity.shares) != len(specs):
            raise ValueError(f"popularity covers {len(popularity.shares)} models but there are {len(specs)}")
        lengths = (tokens or Tokens()) if self.is_served_by_tokens else tokens
        sampler = RequestSampler(seed, popularity, lengths, drawn_service)
        parts = TrafficParts(self.agenda, self.ledger, self._clients, min(workers, setting.entries_of(workers)))
        self._traffic: TrafficSource
        if isinstance(trace, PrefixTrace):
            check_prefix_trace(trace)
            self._traffic = ReplaySource(parts, trace=trace, service=drawn_service, seed=seed)
        elif arrivals is None:
            self._traffic = OpenSource(parts, with_service(checked_trace(trace or (), len(self.ledger.models)), drawn_service, seed))
        elif isinstance(arrivals, AgentLoop):
            self._traffic = AgentSource(parts, loop=arrivals, sampler=sampler, models=len(specs), seed=seed)
        elif isinstance(arrivals, ClosedLoop):
            self._traffic = ClosedSource(parts, loop=arrivals, sampler=sampler, rng=rng_for(seed, "think"))
        else:
            stream = Renewal(arrivals) if isinstance(arrivals, Distribution) else arrivals
            self._traffic = OpenSource(parts, sampled_requests(stream, rng_for(seed, "arrivals"), sampler))
        self._has_run, self._has_trace = False, trace is not None

    def _timing_model(self, loads: Loads, speeds: Mapping[str, SimulatedSpeed], servers: Servers, first_token_share: float) -> TimingModel:
        parts = self.agenda, loads, rng_for(self.seed, "loads"), speeds
        if servers and isinstance(servers, Sequence):
            return BatchingTiming(*parts, servers)
        timing = TokenTiming(*parts) if self.is_served_by_tokens else SampledTiming(*parts, first_share=first_token_share)
        return MixedTiming(*parts, servers, others=timing) if servers and isinstance(servers, Mapping) else timing

    # --- running ----------------------------------------------------------------------------------

    def run(self, *, requests: int | None = None, duration_s: float | None = None, progress: Progress | None = None) -> Run:
        """Run the simulation until all requests have finished, and return the results.

        New requests stop arriving after `requests` requests or `duration_s` seconds. One of these limits is required unless a trace is
        replayed.

        Raises ValueError for invalid arguments or trace requests, and if called twice.
        """
        check(requests=requests, duration_s=duration_s)
        if requests is None and duration_s is None and not self._has_trace:
            raise ValueError("pass requests or duration_s: only a trace ends by itself")
        if self._has_run:
            raise ValueError("a simulation runs only once; create a new one")
        self._has_run = True
        last_s = math.inf if duration_s is None else duration_s
        self.plane.start()
        self._fault_injector.start()
        self._sampler.start(last_s, self._traffic.has_ended)
        self._traffic.begin(requests, duration_s)
        is_over = partial(self._is_over, progress)
        with _infrequent_gc():
            self.agenda.run_until(last_s, is_over, check_every=CHECK_EVERY)
            self._traffic.is_generating = False
            self.agenda.run_until(last_s + DRAIN_S, is_over, check_every=CHECK_EVERY)
        self.ledger.trim()
        ran_s = duration_s if duration_s is not None else self.agenda.now
        runs = [each for worker in self.machines for each in worker.runs]
        totals = {
            "events": float(self.agenda.handled),
            "loads": float(sum(each.loads for each in runs)),
            "failed_loads": float(sum(each.failed_loads for each in runs)),
            "evictions": float(sum(worker.all_evictions for worker in self.machines)),
            "busy_slot_s": math.fsum(worker.busy_s for worker in self.machines),
            "open": float(len(self.ledger) - self.ledger.closed),
        }
        if any(worker.has_tiers for worker in self.machines):
            disks = [worker.disk for worker in self.machines if worker.disk is not None]
            totals["wakes"] = float(sum(each.wakes for each in runs))
            totals["peer_copies"] = float(sum(disk.copies for disk in disks))
            totals["downloads"] = float(sum(disk.downloads for disk in disks))
        prefills = {}
        if self._prefills is not None:
            prefills = dict(self._prefills.counts)
            totals.update(prefill_totals(prefills.values()))
        run = Run(
            self.plane_name,
            self.policy,
            self.seed,
            ran_s,
            self.ledger,
            tuple(self._sampler.samples),
            tuple(self.events),
            totals,
            tuple(self._traffic.task_times),
            prefills,
        )
        if self.ledger.closed == len(self.ledger):
            self.agenda.run_until(self.agenda.now + LAST_REPORTS_S)
        return run

    def fired_rules(self) -> frozenset[str]:
        """Return the names of the optional scheduling heuristics that affected this simulation.

        Heuristics that are not listed could be disabled without changing the result.
        """
        return self._schedulers.fired_rules()

    def _is_over(self, progress: Progress | None) -> bool:
        if progress is not None:
            progress(self.agenda.now, len(self.ledger))
        last_s = self._traffic.last_s
        return self._traffic.has_ended() and (last_s == math.inf or self.agenda.now >= last_s)

    def note(self, what: str) -> None:
        """Append the text `what` to `events`, the simulation's timeline, at the current virtual time."""
        self.events.append((self.agenda.now, what))


@contextmanager
def _infrequent_gc() -> Iterator[None]:
    """Make garbage collection rare. A run creates no reference cycles, and searching for them takes 10% of its time."""
    before = gc.get_threshold()
    gc.set_threshold(100_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)
