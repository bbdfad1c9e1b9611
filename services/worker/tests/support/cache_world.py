"""A model of a llama.cpp server and its callers, around a real `KvCacheManager`. It follows tools/server/server-context.cpp:

the slots share the cells, a slot keeps its tokens until it is erased or gets a new prompt, and work on a busy slot waits until it is idle.
"""

import random
from dataclasses import dataclass, field

from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.conversations.returns import ConversationUse
from roost.worker.kvcache.admission import CacheClaim, Recovery
from roost.worker.kvcache.effects import CacheRequest, Erase, Grow, PauseCall, Restore, RunCall, Save, Wait
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.kvcache.manager import MIN_MARGIN_TOKENS, KvCacheManager
from roost.worker.kvcache.slots import CallOutcome, Ending, SlotStatus

STRIDE = MIN_MARGIN_TOKENS // 2  # the most that a call generates between two of its events


@dataclass(eq=False)
class File:
    conversation: Conversation
    owner_in_it: Owner | None = None  # once it has been written


class Files:
    """Saved conversations without a budget."""

    def __init__(self):
        self.files = []

    def saves(self, _owner):
        return True

    def best(self, owner, text):
        best = max(self.files, key=lambda file: file.conversation.shared_tokens(owner, text), default=None)
        tokens = 0 if best is None else best.conversation.shared_tokens(owner, text)
        return (best, tokens) if tokens else (None, 0)

    def would_save(self, content, lost_tokens):
        return min(lost_tokens, content.unsaved_tokens) >= 256 and bool(content.conversation.text)

    def begin_save(self, content, lost_tokens):
        if not self.would_save(content, lost_tokens):
            return None
        self.files.append(File(content.conversation))
        return self.files[-1]

    def prefill_s(self, tokens):
        return tokens / 1000

    def restart_limit_s(self, _tokens):
        return 1.0


@dataclass(eq=False)
class Job:
    """A response of `length` tokens, whose tool call begins after `call_at`. `request` is set while the manager knows it."""

    number: int
    prompt: Conversation
    length: int
    max_tokens: int
    recovery: Recovery
    sequences: int = 1
    call_at: int | None = None
    kept: int = 0
    generated: int = 0
    request: CacheRequest | None = None
    run: RunCall | None = None
    slots: list = field(default_factory=list)  # once its call has been sent
    output: int = 0  # of this call
    is_streaming_call: bool = False
    is_waiting: bool = False


@dataclass
class ServerSlot:
    owner: Owner | None = None
    tokens: int = 0
    job: Job | None = None


class CacheWorld:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        capacity = rng.choice([4096, 12_000, 40_000])
        self.layout = SlotLayout(rng.choice([2, 4]), capacity, capacity, capacity, state_bytes=int)
        self.files = Files()
        self.manager = KvCacheManager(self.layout, self.files)
        self.slots = [ServerSlot() for _ in range(self.layout.count)]
        self.jobs = []
        self.steps = []
        self.seen = set()
        self._texts = {}
        self._numbers = 0

    # --- callers ---

    def add_job(self):
        rng, capacity = self.rng, self.layout.capacity
        owner = Owner("m", "f", rng.choice("ab"))
        chat = owner, rng.randrange(3)
        text = self._texts.get(chat, b"")
        if len(text) > 2 * capacity:
            text = b""
        text = self._texts[chat] = text + bytes([65 + chat[1]]) * rng.choice([40, 2000, capacity // 2])
        tokens = len(text) // 4
        sequences = 2 if rng.random() < 0.1 else 1
        if sequences + sum(job.sequences for job in self.jobs) > self.layout.count:
            return
        space = (capacity - tokens) // sequences
        length = rng.choice([5, 300, rng.randrange(1, space)])
        recovery = Recovery.NONE if sequences > 1 else rng.choice([Recovery.CONTINUE] * 4 + [Recovery.RERUN, Recovery.NONE])
        self._numbers += 1
        max_tokens = rng.choice([length, 32_000] + [0] * (length < 8000))
        job = Job(self._numbers, Conversation(owner, text, tokens), length, max_tokens, recovery, sequences)
        if recovery is Recovery.CONTINUE and rng.random() < 0.5:
            job.call_at = max(0, length - rng.randrange(1, 8000))
        self.jobs.append(job)

    def arrive(self, job):
        max_tokens = job.max_tokens and job.max_tokens - job.kept
        claim = CacheClaim(job.prompt.prompt_tokens + job.kept, max_tokens, job.generated, job.generated - job.kept, 1, job.sequences)
        use = ConversationUse(is_background=job.number % 5 == 0)
        job.request = CacheRequest(job.prompt, claim._replace(recovery=job.recovery), job.sequences == 1, use, (0, -job.number))
        self.perform(self.manager.arrive(job.request))

    def send(self, job):
        free = [slot for slot in self.slots if slot.job is None]
        chosen = free[: job.sequences] if job.run.slot is None else [self.slots[job.run.slot]]
        if len(chosen) < job.sequences or any(slot.job is not None for slot in chosen):
            return
        reuses = self.manager.may_reuse(job.request)
        for slot in chosen:
            assert not reuses or not slot.tokens or slot.owner == job.prompt.owner, "a request may reuse another tenant's tokens"
            slot.job, slot.owner, slot.tokens = job, job.prompt.owner, 0
        chosen[0].tokens = job.request.claim.prompt_tokens  # the other choices share them
        job.slots, job.output = chosen, 0
        self._fit()
        self.perform(self.manager.send(job.request))

    def generate(self, job):
        tokens = min(self.rng.randrange(1, STRIDE), job.length - job.kept - job.output)
        job.output += tokens
        for slot in job.slots:
            slot.tokens += tokens
        self._fit()
        request = job.request
        if job.kept + job.output == job.length:
            self.end(job, Ending.COMPLETE)
            self.jobs.remove(job)
            return
        self.perform(self.manager.progress(request, request.claim.prompt_tokens, job.output))
        is_calling = job.call_at is not None and job.kept + job.output > job.call_at
        if job.request is request and is_calling and not job.is_streaming_call:
            job.is_streaming_call = self.manager.promise_tool_call(request)
            self.seen.add("streamed call" if job.is_streaming_call else "held call")

    def cancel(self, job):
        if job.request is not None:
            self.end(job, self.rng.choice([Ending.CUT, Ending.DAMAGED]) if job.slots else Ending.UNSENT)
        self.jobs.remove(job)

    def end(self, job, ending):
        outcome = CallOutcome(ending)
        if job.output and job.slots and job.sequences == 1:
            outcome = CallOutcome(ending, job.request.claim.prompt_tokens, job.output)
        for slot in job.slots:
            slot.job = None
        for slot in job.slots[1:]:
            slot.tokens = 0
        request, job.request, job.run, job.slots = job.request, None, None, []
        for other in self.jobs:
            other.is_waiting = False
        self.perform(self.manager.release(request, outcome))

    # --- the server ---

    def _fit(self):
        """Drop idle slots while the cache is too full, as llama.cpp does. It would then fail all running requests."""
        for slot in self.slots:
            if slot.job is None and sum(each.tokens for each in self.slots) > self.layout.capacity:
                slot.tokens = 0
        assert sum(slot.tokens for slot in self.slots) <= self.layout.capacity, "the running requests exceed the cache"

    def finish_step(self, step):
        slot = self.slots[step.slot]
        if slot.job is not None:
            return
        self.steps.remove(step)
        is_ok = self.rng.random() < 0.85
        if isinstance(step, Save):
            assert not slot.tokens or slot.owner == step.file.conversation.owner, "another tenant's tokens were saved"
            if is_ok:
                step.file.owner_in_it = step.file.conversation.owner
            else:
                self.files.files.remove(step.file)
        elif isinstance(step, Restore):
            assert step.file.conversation.owner == step.request.prompt.owner, "another tenant's file was restored"
            is_ok = is_ok and step.file.owner_in_it is not None
            if is_ok:
                slot.owner, slot.tokens = step.file.owner_in_it, step.file.conversation.tokens
        elif is_ok:
            slot.tokens = 0
        self.perform(self.manager.end_step(step, is_ok=is_ok))

    def list_slots(self):
        statuses = {number: SlotStatus(slot.job is not None, slot.tokens) for number, slot in enumerate(self.slots)}
        self.perform(self.manager.listed(statuses, self.manager.listing_epoch()))

    def perform(self, effects):
        for effect in effects:
            self.seen.add(type(effect).__name__)
            if isinstance(effect, Save | Erase | Restore):
                assert all(step.slot != effect.slot for step in self.steps), "two steps overlap on one slot"
                self.steps.append(effect)
                continue
            job = next((job for job in self.jobs if job.request is effect.request), None)
            if isinstance(effect, RunCall):
                job.run = effect
            elif isinstance(effect, Wait):
                assert any(other.request is not None for other in self.jobs if other is not job), "a lone request waits"
                job.request, job.is_waiting = None, True
            elif isinstance(effect, PauseCall) and job is not None:
                self._pause(job)
            else:
                assert not isinstance(effect, Grow), "the cache has its greatest size"

    def _pause(self, job):
        assert job.recovery is not Recovery.NONE, "a stream that cannot be continued was paused"
        assert not job.is_streaming_call, "a streamed tool call was paused"
        assert sum(other.request is not None for other in self.jobs) > 1, "a lone request was paused"
        job.generated = job.kept + job.output
        job.kept = 0 if job.recovery is Recovery.RERUN else min(job.generated, job.length if job.call_at is None else job.call_at)
        self.end(job, Ending.CUT)

    # --- time ---

    def step(self, *, is_open):
        rng = self.rng
        chance = rng.random()
        if is_open and chance < 0.05:
            self.add_job()
        elif is_open and chance < 0.056 and self.jobs:
            self.cancel(rng.choice(self.jobs))
        elif chance < 0.07:
            self.perform(self.manager.save_idle(lambda _: True))
        elif chance < 0.1:
            self.list_slots()
        elif chance < 0.3 and self.steps:
            self.finish_step(rng.choice(self.steps))
        elif self.jobs:
            self._advance(rng.choice(self.jobs))

    def _advance(self, job):
        if job.slots:
            self.generate(job)
        elif job.run is not None:
            self.send(job)
        elif job.request is None and not job.is_waiting:
            if self.manager.needs_listing():
                self.list_slots()
            self.arrive(job)
