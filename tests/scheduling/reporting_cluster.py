"""Real worker cores that report their conversations to a real scheduler, over protobuf or gossip records, in virtual time."""

import random
from dataclasses import replace

from core_player import Request
from steered_engine import catalogue_of

from roost.cluster.conversations import describe
from roost.cluster.decision import PlacementRequest, Tenant
from roost.cluster.prefix import hash_prompt
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.remote_worker import RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.state.cold_state import ColdState
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.infra.codec.decisions import request_from_wire, request_to_wire
from roost.infra.codec.report_deltas import ReportReader, delta_to_wire
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.scheduler.recording.journal import Journal
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore


def text(seed, tokens):
    return random.Random(str(seed)).randbytes(4 * tokens)


class Worker:
    def __init__(self, name="w", *, members=0):
        """With `members`, its reports go through the gossip records of a cluster of that size."""
        self.core = WorkerCore(name, catalogue_of(m=40), Capacity(10**8, 4, 4), unmeasured_load_s=lambda _: 1.0)
        job = self.core.arrive(Request("m"), 0.0)
        self.core.lifecycle.loaded(job.lease.residency, 4, 0.0)
        self.core.release(job, 0.0)
        self.core.times.record_prefill("m", 0.001)
        self.reports, self.reader, self.last = ReportBuilder(self.core, epoch=1), ReportReader(), None
        self.members, self.cold, self.remote = members, ColdState(1), RemoteWorker(name, record_from_bytes)
        self.publisher = Publisher(self.cold.write, Counters(), write=record_to_bytes)
        self.changes = {}

    def begin(self, prompt, *, tenant="", session=0, now=0.0, can_reroute=False):
        hashes = hash_prompt(prompt)
        job = self.core.arrive(Request("m", can_reroute=can_reroute), now)
        if (turn := describe("m", tenant, hashes, session)) is not None:
            self.core.begin_turn(job, turn, hashes, now)
        return job

    def serve(self, prompt, *, tenant="", session=0, cached=-1, fails=False, now=0.0):
        job = self.begin(prompt, tenant=tenant, session=session, now=now)
        job.tokens = job.prompt_tokens = len(prompt) // 4
        job.cached_tokens = cached
        job.has_failed = fails
        job.prompt_token_s = 0.001
        self.core.release(job, now, is_ok=not fails)

    def has_two_callers(self, now):
        jobs = [self.core.arrive(Request("m"), now) for _ in range(3)]
        for job in jobs:
            self.core.release(job, now, is_ok=True)

    def report(self, now=0.0):
        state = self.reports.next_report(now, now, None, has_catalogue=True, outcomes=(), follows=self.last.sequence if self.last else 0)
        self.wire, self.last = delta_to_wire(state, self.last), state
        state = self.reader.read(self.wire)
        if self.members:
            self.publisher.publish_conversations(state.conversations, self.members, now)
            self.publisher.publish_worker(state, Liveness.LIVE, now)
            state = self.remote.update(self.cold.items()).state
        return replace(state, **self.changes)

    def lengths(self):
        return [held.tokens for held in self.report().conversations.values()]


class Cluster:
    def __init__(self, count=4, members=0):
        self.workers = {f"w{number}": Worker(f"w{number}", members=members) for number in range(count)}
        self.now, self.is_gossip = 0.0, members > 0
        self.restart()

    def restart(self, without=""):
        self.decider = Decider(ClusterView(), SchedulerConfig("c", is_view_shared=self.is_gossip), rng=random.Random(0))
        self.recorded = []
        seed = int(self.now * 10)
        self.journal = Journal(self.decider, self.recorded.append, lambda: (seed, random.Random(seed)), plane="central", wall_offset_s=0)
        for name in self.workers:
            if name != without:
                self.report(name)

    def report(self, name):
        self.now += 0.1
        self.apply(Reported(self.workers[name].report(self.now), is_streamed=True, stream=1))

    def apply(self, event):
        self.decider.handle_event(event, self.now)
        self.journal.record_event(event, self.now, self.decider.effects())

    def route(self, prompt, tenant="", **more):
        self.now += 6  # reservations expire
        blocks, length = hash_prompt(prompt)
        request = PlacementRequest("r", "m", prefix=blocks, prefix_bytes=length, tenant=Tenant(tenant) if tenant else None, **more)
        request = request_from_wire(request_to_wire(request))
        decision = self.decider.schedule(request, self.now)
        self.journal.record_request(request, self.now, decision)
        return decision

    def send(self, prompt, tenant="", session=0):
        name = self.route(prompt, tenant, session=session).worker_id
        self.place(name, prompt, tenant=tenant, session=session)
        return name

    def place(self, name, prompt, **more):
        self.workers[name].serve(prompt, now=self.now, **more)
        self.report(name)
