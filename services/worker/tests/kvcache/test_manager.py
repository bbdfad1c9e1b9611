"""The KV cache's manager: single decisions, and seeded interleavings of callers, failed saves and cancels."""

import pytest
from cache_world import CacheWorld, Files

from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.kvcache.admission import LONG_TOKENS, CacheClaim, Recovery, Shortage, plan_call
from roost.worker.kvcache.effects import CacheRequest, Erase, Grow, PauseCall, RunCall, Save, Wait
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.kvcache.manager import KvCacheManager
from roost.worker.kvcache.slots import CallOutcome, Ending, SlotStatus

OWNER = Owner("m", "f", "a")


def layout_of(capacity, limit=0):
    return SlotLayout(4, capacity, capacity, limit or capacity, state_bytes=int)


class Cache:
    def __init__(self, capacity, limit=0):
        self.manager = KvCacheManager(layout_of(capacity, limit), Files())
        self._number = 0

    def request(self, tokens, max_tokens=32_000, owner=OWNER, **claim):
        self._number += 1
        prompt = Conversation(owner, bytes([self._number]) * 4 * tokens, tokens)
        claim = CacheClaim(tokens, max_tokens, may_grow=True, **claim)
        return CacheRequest(prompt, claim, is_pinned=claim.sequences == 1, rank=(0, -self._number))

    def start(self, *arguments, **claim):
        request = self.request(*arguments, **claim)
        assert kinds(self.manager.arrive(request)) == [RunCall]
        assert self.manager.send(request) + self.grow(request, 1) == []
        return request

    def grow(self, request, output_tokens):
        return self.manager.progress(request, request.claim.prompt_tokens, output_tokens)

    def leave_idle(self, tokens):
        self.manager.release(self.start(tokens), CallOutcome(Ending.COMPLETE, tokens, 1))


def kinds(effects):
    return [type(effect) for effect in effects]


@pytest.mark.parametrize("first_seed", range(0, 120, 30))
def test_no_interleaving_exceeds_the_cache_leaks_a_cell_or_mixes_tenants_and_every_request_ends(first_seed):
    seen = set()
    for seed in range(first_seed, first_seed + 30):
        print(f"seed {seed}")
        world = CacheWorld(seed)
        for _ in range(1500):
            world.step(is_open=True)
        for _ in range(50_000):
            if not (world.jobs or world.steps):
                break
            world.step(is_open=False)
        assert (world.jobs, world.steps) == ([], [])
        world.list_slots()
        idle_cells = sum(content.cells for content in world.manager.free_contents())
        assert len(world.manager.free_contents()) == world.layout.count
        assert world.manager.unused_cells() + idle_cells == world.layout.capacity
        seen |= world.seen
    assert seen >= {"RunCall", "Wait", "PauseCall", "Save", "Erase", "Restore", "streamed call", "held call"}


def test_a_lone_answer_runs_to_the_end_of_the_cache_in_one_call():
    cache = Cache(8192)
    request = cache.start(100)
    assert [effect for tokens in range(8092) for effect in cache.grow(request, tokens)] == []
    assert plan_call(request.claim, layout_of(8192)).max_tokens == 0


def test_under_pressure_idle_conversations_go_first_and_then_the_youngest_text_pauses():
    cache = Cache(8192)
    cache.leave_idle(2000)
    old, young = cache.start(2000), cache.start(2000)
    assert cache.grow(old, 1000) == []
    [save] = cache.grow(old, 2500)
    assert (type(save), kinds(cache.manager.end_step(save, is_ok=False))) == (Save, [Erase])
    assert cache.grow(old, 4000) == [PauseCall(young)]


def test_a_tool_call_is_promised_its_space_without_pausing_anyone_until_it_uses_it():
    cache = Cache(12_000)
    text, calling = cache.start(5000), cache.start(2000)
    assert cache.manager.promise_tool_call(calling)
    assert cache.grow(calling, 213) == []
    assert cache.grow(calling, 5000) == [PauseCall(text)]


def test_a_tool_call_is_held_until_another_has_freed_its_promise():
    cache = Cache(16_000)
    first, second = cache.start(1000), cache.start(1000)
    assert [cache.manager.promise_tool_call(each) for each in (first, second)] == [True, False]
    cache.manager.release(first, CallOutcome(Ending.COMPLETE, 1000, 200))
    assert cache.manager.promise_tool_call(second)


@pytest.mark.parametrize(
    ("limit", "max_tokens", "is_promised"), [(4096, 32_000, True), (32_768, 32_000, False), (32_768, 2000, True)], ids=str
)
def test_a_tool_call_needs_only_the_rest_of_its_limits(limit, max_tokens, is_promised):
    cache = Cache(4096, limit)
    assert cache.manager.promise_tool_call(cache.start(1000, max_tokens)) == is_promised


def test_a_stream_that_cannot_be_continued_gets_its_whole_limit_or_waits_and_text_runs_beside_it():
    cache = Cache(16_000, 64_000)
    [grow] = cache.manager.arrive(cache.request(100, recovery=Recovery.NONE))
    assert (type(grow), grow.shortage.own_tokens, grow.shortage.wanted_tokens) == (Grow, 100 + LONG_TOKENS, 32_100)
    cache.start(100, 9000, recovery=Recovery.NONE)
    assert kinds(cache.manager.arrive(cache.request(100, 9000, recovery=Recovery.NONE))) == [Wait]
    cache.start(100)


def test_short_text_and_embeddings_run_beside_a_stream_that_is_promised_the_whole_cache():
    cache = Cache(4096)
    promised, short = cache.start(100, recovery=Recovery.NONE), cache.start(100, 20)
    embedding = cache.request(500, sequences=0)
    assert kinds(cache.manager.arrive(embedding)) == [RunCall]
    cache.manager.release(embedding, CallOutcome(Ending.COMPLETE))
    assert PauseCall(short) in cache.grow(promised, 3900)


@pytest.mark.parametrize(("is_background", "is_saved", "verdict"), [(False, True, Grow), (True, True, RunCall), (False, False, Grow)])
def test_a_second_agent_asks_for_a_restart_unless_the_first_is_background_work_and_counts_its_lost_prefill(
    monkeypatch, is_background, is_saved, verdict
):
    if not is_saved:
        monkeypatch.setattr(Files, "would_save", lambda *_: False)
    cache = Cache(32_768, 131_072)
    first = cache.start(20_000, offers_tools=True)
    first.use = first.use._replace(is_background=is_background)
    second = cache.request(500, offers_tools=True)
    second.may_evict = False
    [effect] = cache.manager.arrive(second)
    assert type(effect) is verdict
    assert is_background or (effect.shortage.lost_s == 0) == is_saved


def test_a_restart_for_agents_counts_the_unsaved_prefill_of_an_idle_conversation(monkeypatch):
    monkeypatch.setattr(Files, "would_save", lambda *_: False)
    cache = Cache(16_384, 131_072)
    cache.manager.release(cache.start(5000), CallOutcome(Ending.COMPLETE, 5000, 10))
    cache.start(100, offers_tools=True)
    second = cache.request(100, offers_tools=True)
    second.may_evict = False
    [effect] = cache.manager.arrive(second)
    assert effect.shortage.lost_s > 0


def streaming_call(cache, tokens=15_000):
    request = cache.start(tokens, offers_tools=True)
    assert cache.manager.promise_tool_call(request)
    return request


def new_agent(cache, tokens=15_000):
    request = cache.request(tokens, offers_tools=True)
    request.may_evict = False
    return request


def test_a_restart_for_an_agent_must_wait_for_the_calls_that_stream():
    cache = Cache(50_000, 32_768)
    calls = streaming_call(cache), streaming_call(cache)
    [grow] = cache.manager.arrive(new_agent(cache))
    assert (grow.shortage.is_for_tool_calls, grow.shortage.delayed_by) == (True, {each.number for each in calls})


@pytest.mark.parametrize(("queued_tokens", "verdict"), [(50_000, RunCall), (70_000, Grow)])
def test_an_agent_does_not_pass_those_that_wait_for_a_larger_cache(queued_tokens, verdict):
    cache = Cache(50_000, 32_768)
    agent = new_agent(cache)
    agent.queued_tokens = queued_tokens
    assert kinds(cache.manager.arrive(agent)) == [verdict]


def test_short_requests_delay_a_restart_for_agents_only_once():
    cache = Cache(40_000, 32_768)
    cache.start(100, 64)
    agent = new_agent(cache)
    agent.queued_tokens = 50_000
    assert not cache.manager.arrive(agent)[0].shortage.delayed_by


def test_no_restart_for_agents_loses_a_held_call():
    cache = Cache(40_000, 32_768)
    first, held = streaming_call(cache), cache.start(15_000, offers_tools=True)
    assert not cache.manager.promise_tool_call(held)
    cache.manager.release(first, CallOutcome(Ending.COMPLETE))
    assert cache.manager.arrive(new_agent(cache))[0].shortage.delayed_by == {held.number}


@pytest.mark.parametrize(
    ("max_tokens", "recovery", "is_background", "delayed_by"),
    [(200, Recovery.CONTINUE, False, {2}), (4000, Recovery.NONE, True, set()), (4000, Recovery.NONE, False, None)],
    ids=["a short response", "background work", "a long stream that cannot pause"],
)
def test_other_requests_that_cannot_pause_prevent_a_restart_for_agents_only_if_they_may_take_long(
    max_tokens, recovery, is_background, delayed_by
):
    cache = Cache(40_000, 32_768)
    cache.start(15_000, offers_tools=True)
    other = cache.start(100, max_tokens, recovery=recovery)
    other.use = other.use._replace(is_background=is_background)
    [effect] = cache.manager.arrive(new_agent(cache))
    assert (effect.shortage.delayed_by if type(effect) is Grow else None) == delayed_by


def test_an_upper_bound_on_a_running_agents_prompt_causes_no_restart():
    cache = Cache(40_000, 32_768)
    first = cache.request(20_000, offers_tools=True, is_counted=False)
    cache.manager.arrive(first)
    cache.manager.progress(first, 10_000, 1)
    assert kinds(cache.manager.arrive(new_agent(cache, 10_000))) == [RunCall]


@pytest.mark.parametrize(("tokens_per_s", "pauses"), [(20, False), (900, True)])
def test_a_faster_server_keeps_a_wider_margin(tokens_per_s, pauses):
    cache = Cache(8192)
    old, young = cache.start(3000), cache.start(3000)
    assert cache.manager.progress(old, 3000, 1500, tokens_per_s) == [PauseCall(young)] * pauses


def test_text_pauses_before_a_younger_request_whose_tool_call_is_held():
    cache = Cache(8192, 64_000)
    growing, text, held = (cache.start(2000) for _ in range(3))
    assert not cache.manager.promise_tool_call(held)
    assert cache.grow(growing, 2000) == [PauseCall(text)]


def test_a_request_starts_only_once_the_cells_that_it_needs_are_erased():
    cache = Cache(8192)
    cache.leave_idle(5000)
    request = cache.request(5000)
    [save] = cache.manager.arrive(request)
    [erase] = cache.manager.end_step(save, is_ok=True)
    assert type(erase) is Erase
    assert kinds(cache.manager.end_step(erase, is_ok=True)) == [RunCall]


def test_a_larger_cache_is_asked_for_with_whether_the_running_requests_can_pause():
    cache = Cache(12_000, 64_000)
    running = cache.start(100)
    assert not cache.manager.arrive(cache.request(20_000))[0].shortage.delays_restart
    cache.manager.promise_tool_call(running)
    assert cache.manager.arrive(cache.request(20_000))[0].shortage.delays_restart
    assert cache.manager.give_way(running) == []


def test_a_response_that_can_be_rerun_pauses_before_a_stream_that_has_outgrown_its_promise():
    cache = Cache(12_000)
    unstreamed, stream = cache.start(100, recovery=Recovery.RERUN), cache.start(100, 0, recovery=Recovery.NONE)
    cache.grow(unstreamed, 2000)
    assert cache.grow(stream, 9700) == [PauseCall(unstreamed)]


def test_only_a_response_that_cannot_be_counted_is_given_a_lower_limit():
    claim = CacheClaim(100, 32_000, may_grow=True, recovery=Recovery.RERUN, can_stream=False)
    allowance = plan_call(claim, layout_of(64_000))
    assert (allowance.max_tokens, allowance.is_last, allowance.is_watched) == (LONG_TOKENS, False, False)
    again = claim._replace(generated_tokens=LONG_TOKENS, lost_tokens=LONG_TOKENS)
    assert plan_call(again, layout_of(64_000)).max_tokens == 2 * LONG_TOKENS
    assert isinstance(plan_call(again, layout_of(9000, 64_000)), Shortage)


def test_a_cancelled_request_keeps_its_cells_until_the_server_is_idle():
    cache = Cache(4096)
    cache.manager.release(cache.start(900), CallOutcome(Ending.CUT))
    for is_busy, has_freed in ((True, False), (False, True)):
        statuses = {number: SlotStatus(is_busy, 10) for number in range(4)}
        cache.manager.listed(statuses, cache.manager.listing_epoch())
        assert (cache.manager.unused_cells() == 4086) == has_freed


def test_a_list_of_the_slots_from_before_a_requests_end_keeps_no_slot_busy():
    cache = Cache(2048)
    choices = cache.start(100, 400, sequences=3, recovery=Recovery.NONE)
    epoch = cache.manager.listing_epoch()
    cache.manager.release(choices, CallOutcome(Ending.COMPLETE))
    cache.manager.listed(dict.fromkeys(range(4), SlotStatus(True, 500)), epoch)
    assert Erase in kinds(cache.manager.arrive(cache.request(1500)))


def test_a_request_whose_slots_the_server_chooses_waits_for_the_saves_and_no_other_does():
    cache = Cache(8192)
    cache.leave_idle(1000)
    embedding = cache.request(10, sequences=0)
    [save] = cache.manager.arrive(embedding)
    cache.start(10, owner=OWNER._replace(tenant="b"))
    assert kinds(cache.manager.end_step(save, is_ok=True)) == [RunCall]
    assert not cache.manager.may_reuse(embedding)
