"""Worker cores that measure and report their servers' work to a real scheduler, in virtual time."""

import random
from collections import Counter
from dataclasses import replace

from core_player import Request
from steered_engine import catalogue_of

from roost.cluster.conversations import describe
from roost.cluster.decision import PlacementRequest
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.prefix import TOKEN_BYTES, hash_prompt
from roost.cluster.replica import Replica
from roost.cluster.view import ClusterView
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import LoadEffect
from roost.scheduler.inputs import Reported
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import Capacity, WorkerCore

TOKEN_S = 1e-4
STEP_S = 0.015
ANSWER_TOKENS = 101
GPU = (MemoryPool("host", 5 * 10**8), MemoryPool("gpu0", 5 * 10**8))
ON_GPU = {"footprint": Footprint(1, 10**7, 0), "is_simulated": False}


def text(seed, tokens):
    return random.Random(seed).randbytes(TOKEN_BYTES * tokens)


class Worker:
    """A worker's core in front of a stand-in for a server that reports cached tokens but no timings."""

    def __init__(self, name, loaded="m", *, cache_tokens=430_000, load_s=60.0, slowness=1.0, pools=(), listed=None):
        """`listed` replaces fields of the catalogue in its reports."""
        self.core = WorkerCore(name, catalogue_of(m=40, n=40), Capacity(10**9, 64, 64), unmeasured_load_s=lambda _: load_s)
        self.slowness = slowness
        self._pools = pools
        self._listed = listed
        self._reports = ReportBuilder(self.core, epoch=1)
        for model in loaded:
            job = self.core.arrive(Request(model), -load_s)
            self.core.lifecycle.loaded(job.lease.residency, 64, 0.0)
            self.core.release(job, 0.0)
            self.core.conversations.set_capacity(Replica(model), cache_tokens)

    def report(self, now):
        state = replace(self._reports.next_report(now, now, None, has_catalogue=True, outcomes=(), follows=0), pools=self._pools)
        if self._listed is None:
            return state
        catalogue = tuple([replace(each, **self._listed) for each in state.catalogue])
        models = {name: replace(each, footprint=self._listed.get("footprint")) for name, each in state.models.items()}
        return replace(state, catalogue=catalogue, models=models, changes=None)

    def start(self, prompt, now, model="m", *, is_unstreamed=False):
        hashes = hash_prompt(prompt)
        job = self.core.arrive(Request(model), now)
        job.prompt_tokens = len(prompt) // TOKEN_BYTES
        job.is_unstreamed = is_unstreamed
        self.core.begin_turn(job, describe(model, "", hashes), hashes, now)
        return job

    def prefill(self, job, now, cached_tokens=0):
        job.cached_tokens = cached_tokens
        now += self.slowness * TOKEN_S * (job.prompt_tokens - cached_tokens)
        self.core.first_token(job, now)
        return now

    def finish(self, job, first_token_at):
        now = first_token_at + self.slowness * STEP_S * (ANSWER_TOKENS - 1)
        job.answer_tokens = ANSWER_TOKENS
        job.tokens = job.prompt_tokens + ANSWER_TOKENS
        job.may_cache_prompt = True
        self.core.release(job, now, is_ok=True)
        return now

    def serve(self, prompt, now, cached_tokens=0, *, delay_s=0.0):
        job = self.start(prompt, now)
        return self.finish(job, self.prefill(job, now + delay_s, cached_tokens))

    def serve_in_order(self, prompts, now):
        """Start the prompts at once, and return when the last has ended."""
        jobs = [self.start(each, now) for each in prompts]
        for job in jobs:
            now = self.prefill(job, now)
        return max([self.finish(job, now) for job in jobs])

    def work(self, now):
        return self.report(now).models["m"].work

    def prefill_s(self, tokens):
        return self.core.times.timings["m"].speeds.prefill_s(0, tokens)


class Cluster:
    def __init__(self, *workers):
        self.workers = {worker.core.node_id: worker for worker in workers}
        self.loads = []
        config = SchedulerConfig("c", can_send_commands=True, reservation_bound_s=0.01)
        self.decider = Decider(ClusterView(), config, rng=random.Random(0))

    def report(self, now):
        for worker in self.workers.values():
            self.decider.handle_event(Reported(worker.report(now), is_streamed=True, stream=1), now)

    def route(self, prompt, now, **fields):
        return self.decide(prompt, now, **fields).worker_id

    def decide(self, prompt, now, **fields):
        self.report(now)
        blocks, length = hash_prompt(prompt)
        decision = self.decider.schedule(PlacementRequest("r", "m", prefix=blocks, prefix_bytes=length, **fields), now)
        self.loads += [effect.node_id for effect in self.decider.effects() if isinstance(effect, LoadEffect)]
        return decision

    def share_out(self, now, count=100, gap_s=1.0):
        """Route new conversations of 2,000 tokens, and count each worker's."""
        served, running = Counter(), []
        for number in range(count):
            now += gap_s
            while running and running[0][0] <= now:
                _, worker, job, first_token_at = running.pop(0)
                worker.finish(job, first_token_at)
            prompt = text(1000 + number, 2000)
            name = self.route(prompt, now)
            worker = self.workers[name]
            job = worker.start(prompt, now)
            first_token_at = worker.prefill(job, now)
            running.append((first_token_at + worker.slowness * STEP_S * ANSWER_TOKENS, worker, job, first_token_at))
            running.sort(key=lambda each: each[0])
            served[name] += 1
        return served


# --- what a worker measures ---
