"""The rules that hold on any cluster, checked on drawn ones. Each test states its tolerance.

`make test` plays a few seeds. For others: `ROOST_TEST_SEEDS=1000-1499 make test ARGS=tests/scheduling/fleets`.
"""

import math
import os
from collections import Counter
from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from tests.scheduling.fleets.drawn import (
    AGENT,
    CHAT,
    EMBEDDER,
    ENDLESS,
    LOCAL,
    LONG_CONTEXT,
    PROVIDER,
    UPLOAD,
    Caller,
    Machine,
    Mishap,
    draw_caller,
    draw_cards,
    draw_cluster,
    draw_machine,
    draw_model,
    with_callers,
)
from tests.scheduling.fleets.playing import Fleet

FIRST, _, LAST = os.environ.get("ROOST_TEST_SEEDS", "0-11").partition("-")
pytestmark = pytest.mark.parametrize("seed", range(int(FIRST), int(LAST or FIRST) + 1))
SLACK_S = 10.0


def assert_all_answered(fleet):
    failed = [call for call in fleet.calls if not call.is_answered]
    assert not failed, f"{len(failed)} of {len(fleet.calls)} got no answer, such as {failed[0]}\n{fleet.scenario}"


def with_model(scenario, kind):
    """Return the scenario with a model of this kind, and that model."""
    model = next((each for each in scenario.models if each.kind == kind), None)
    if model is not None:
        return scenario, model
    model = draw_model(Random(scenario.seed), "e", kind, scenario.load_s)
    return replace(scenario, models=(*scenario.models, model)), model


def assert_answered_within_a_generous_deadline(scenario):
    free = Fleet(scenario).play()
    assert_all_answered(free)
    longest_s = max(call.seconds for call in free.calls)
    assert_all_answered(Fleet(replace(scenario, timeout_s=round(3 * longest_s + SLACK_S))).play())


# --- 1. A request that some worker can answer is answered. A refusal rests on what was recently observed. ---


def test_every_request_is_answered(seed):
    """None fails, also with a deadline of 3 times the longest answer, plus 10 s."""
    assert_answered_within_a_generous_deadline(with_callers(draw_cluster(seed)))


def test_a_healthy_provider_refuses_nothing(seed):
    """The same for a burst that begins after two lone requests."""
    scenario, model = with_model(draw_cluster(seed), PROVIDER)
    burst = Caller(UPLOAD, model.name, 50, 1000, Random(seed).choice((0.0, 0.05, 0.2)), begins_s=60.0)
    assert_answered_within_a_generous_deadline(replace(scenario, callers=(Caller(UPLOAD, model.name, 2, 1000, 25.0), burst)))


# --- 2. No request waits for long while hardware that could serve it sooner stands idle. ---


class IdleWatch:
    """Finds a request that has not started, beside a worker that could take it and has had nothing to do for as long."""

    def __init__(self, limit_s):
        self.limit_s = limit_s
        self.found = None
        self._busy_at = {}
        self._work_s = {}

    def __call__(self, fleet):
        now = fleet.events.now
        for worker in fleet.workers:
            has_loads = worker.core.cache.has_waiting or any(not each.takes_new_requests for each in worker.core.cache.resident)
            if worker.active_requests or has_loads or worker.busy_s != self._work_s.get(worker):
                self._busy_at[worker] = now
            self._work_s[worker] = worker.busy_s
        waiting = [call for call in fleet.open.values() if call.req.job is None or call.req.job.granted_at is None]
        for call in waiting:
            for worker in fleet.workers:
                waited_s = now - max(call.req.arrival_s, self._busy_at[worker])
                if waited_s > self.limit_s + 3 * fleet.lone_s(call, worker.number) and self._could_take(fleet, worker, call):
                    self.found = self.found or f"{call} has waited for {waited_s:.0f} s beside the idle {worker.node_id}"

    def _could_take(self, fleet, worker, call):
        machine = fleet.scenario.machines[worker.number]
        kept = [each for each in worker.core.cache.resident if each.is_pinned or fleet.scenario.model(each.model).min_copies]
        with_space = [spaces > sum(card in each.cards for each in kept) for card, spaces in enumerate(machine.cards)]
        fits = sum(with_space) >= fleet.scenario.model(call.req.model).gpus if machine.cards else len(kept) < machine.spaces
        return 4 * call.req.prompt_tokens < machine.context_tokens and fits


def test_nobody_waits_beside_an_idle_worker(seed):
    """Not for over 6 load times, 3 times the request's own time there, and 20 s. A start hangs, or an answer is endless."""
    rng, scenario = Random(seed), with_callers(draw_cluster(seed), requests=8)
    name = rng.choice("ab")
    later_s = 10 * scenario.load_s + 100
    reload = Mishap(name, later_s / 2, 0.0, is_start=True)  # so that a load has been measured
    callers = [
        Caller(CHAT, name, 2, 60, 1.0, later_s / 2 + 1),
        *[replace(each, begins_s=later_s + each.begins_s) for each in scenario.callers],
    ]
    callers.append(Caller(CHAT, name, 4, 60, 1.0, later_s + 1))
    mishaps = [reload, Mishap(name, later_s, math.inf, is_start=True)]
    if rng.random() < 0.4:
        callers.append(Caller(ENDLESS, rng.choice("ab"), 1, 60, 0.0, later_s))
        mishaps.pop()
    scenario = replace(scenario, callers=tuple(callers), mishaps=tuple(mishaps))
    watch = IdleWatch(6 * scenario.load_s + 2 * SLACK_S)
    Fleet(scenario, watch, watch.limit_s / 8).play()
    assert watch.found is None, f"{watch.found}\n{scenario}"


# --- 3. One caller at a time causes no extra replica, and evicts only what its own model needs. An idle cluster comes to rest. ---


def test_one_caller_causes_one_load_at_most(seed):
    """One more for each longer context that its prompts grow into, and those of the minimums."""
    scenario = draw_cluster(seed)
    caller = draw_caller(Random(seed), scenario, scenario.models[0], 40)
    scenario = replace(scenario, callers=(replace(caller, begins_s=2 * scenario.load_s + SLACK_S),))
    fleet = Fleet(scenario).play()
    loads = [number for at_s, number, model in fleet.loads if model == "a" and at_s >= scenario.callers[0].begins_s]
    contexts = [scenario.machines[number].context_tokens for number in loads]
    was_loaded = any("a" in each.warm and each.context_tokens == LONG_CONTEXT for each in scenario.machines)
    assert contexts == sorted(set(contexts)), f"loads {fleet.loads}\n{scenario}"
    assert not (loads and was_loaded), f"loads {fleet.loads}\n{scenario}"


def test_an_idle_cluster_comes_to_rest(seed):
    """No load starts later than 4 load times and 30 s after the last answer. Minimums that fit are then met."""
    scenario = with_callers(draw_cluster(seed), count=2, requests=3)
    models = [replace(each, min_copies=1) if each.kind == LOCAL else each for each in scenario.models]
    settled_s = 4 * scenario.load_s + 3 * SLACK_S
    scenario = replace(scenario, models=tuple(models), rests_s=settled_s + 2 * scenario.load_s + 3 * SLACK_S)
    fleet = Fleet(scenario).play()
    assert all(at_s < fleet.quiet_since + settled_s for at_s, *_ in fleet.loads), f"loads {fleet.loads}\n{scenario}"
    kept = {each.name for each in models if each.min_copies}
    pinned = {name for machine in scenario.machines for name in machine.pinned}
    if sum(scenario.model(name).gpus for name in kept - pinned) <= sum(
        machine.spaces - len(machine.pinned) for machine in scenario.machines
    ):
        assert all(map(fleet.replicas, kept)), f"loads {fleet.loads}\n{scenario}"


# --- 4. One stuck, endless or bulky job does not stop other people's requests. ---


def test_an_upload_waits_and_lets_a_chat_pass(seed):
    """No chunk fails. The chat waits for at most 3 rounds of the slots, and 3 s."""
    scenario, embedder = with_model(draw_cluster(seed), EMBEDDER)
    machines = [
        replace(each, spaces=2, cards=(), warm=("a", embedder.name), pinned=("a",), slowness=30.0) for each in scenario.machines[:2]
    ]
    models = [replace(each, min_copies=0) for each in scenario.models]
    chat = Caller(CHAT, "a", 6, 60, 1.0, begins_s=3.0)
    upload = Caller(UPLOAD, embedder.name, 1500 if seed % 6 == 0 else 300, 400, 0.001)
    scenario = replace(scenario, machines=tuple(machines), models=tuple(models), callers=(upload, chat))
    fleet = Fleet(scenario).play()
    assert_all_answered(fleet)
    round_s = max(4, *(each.parallel for each in machines)) * fleet.lone_s(fleet.calls[0], 0)
    for call in fleet.calls_of(chat):
        assert call.seconds < fleet.lone_s(call, 0) + 3 * round_s + 3.0, f"{call}\n{scenario}"


def test_an_endless_answer_does_not_stop_its_models_other_callers(seed):
    """They wait for at most 12 of their own answers, 2 load times and 20 s, although another model waits for the memory."""
    scenario = draw_cluster(seed)
    machine = replace(scenario.machines[0], spaces=1, cards=(), parallel=max(4, scenario.machines[0].parallel), warm=("a",), pinned=())
    models = [replace(each, min_copies=0) for each in scenario.models]
    chat = Caller(CHAT, "a", 8, 60, 20.0, begins_s=40.0)
    others = Caller(CHAT, "a", 3, 60, 0.0), Caller(ENDLESS, "a", 1, 60, 0.0, 30.0), Caller(CHAT, "b", 1, 60, 0.0, 35.0)
    scenario = replace(scenario, machines=(machine,), models=tuple(models), callers=(chat, *others))
    fleet = Fleet(scenario).play()
    assert_all_answered(fleet)
    longest_s = max(fleet.lone_s(call, 0) for call in fleet.calls_of(chat))
    for call in fleet.calls_of(chat):
        assert call.seconds < 12 * longest_s + 2 * scenario.load_s + 2 * SLACK_S, f"{call}\n{scenario}"


# --- 5. Adding a machine never makes the cluster worse. How it is divided into workers hardly matters. ---


def test_another_machine_does_no_harm(seed):
    """Nothing fails. The mean time is at most doubled, plus half a load time and the mean request's own time on the new machine.

    Nothing shows a machine's speed before it has run a request. A model with one caller gets no second replica, so for its requests
    that time is the one on whichever machine it was given.
    """
    scenario = with_callers(draw_cluster(seed))
    larger = replace(scenario, machines=(*scenario.machines, draw_machine(Random(seed), are_contexts_equal=False)))
    before, after = Fleet(scenario).play(), Fleet(larger).play()
    assert_all_answered(after)
    callers = Counter(each.model for each in scenario.callers)
    own_s = fmean(max(after.lone_s(call, -1), after.lone_s(call, call.worker) * (callers[call.req.model] == 1)) for call in after.calls)
    before_s, after_s = (fmean(call.seconds for call in fleet.calls) for fleet in (before, after))
    assert after_s < 2 * before_s + scenario.load_s / 2 + own_s, f"{after_s:.1f} s, not {before_s:.1f} s\n{larger}"


def test_one_worker_with_all_gpus_is_about_as_good_as_a_worker_for_each(seed):
    """Nothing fails. The mean time is at most 1.5 times as long, plus a quarter of a load time."""
    rng, scenario = Random(seed), draw_cluster(seed)
    cards = (*draw_cards(rng), 1)[:8]
    box = Machine(slowness=rng.choice((1.0, 3.0)), spaces=sum(cards), parallel=rng.choice((4, 16)), cards=cards)
    models = tuple(draw_model(rng, name, LOCAL, min(scenario.load_s, 20.0)) for name in "abcd"[: rng.randint(1, 4)])
    scenario = with_callers(replace(scenario, machines=(box,), models=models), count=rng.choice((4, 12, 24)), requests=10)
    divided = replace(scenario, machines=tuple(replace(box, spaces=spaces, cards=(spaces,)) for spaces in cards))
    one, several = Fleet(scenario).play(), Fleet(divided).play()
    assert_all_answered(one)
    one_s, several_s = (fmean(call.seconds for call in fleet.calls) for fleet in (one, several))
    assert one_s < 1.5 * several_s + scenario.load_s / 4, f"{one_s:.1f} s, not {several_s:.1f} s\n{scenario}"


def test_workers_that_share_a_machine_load_about_as_often_as_one_worker(seed):
    """Under skewed traffic, at most twice as often, plus one load for each worker and model that fits.

    More loads are right if they halve the longest time, and raise the mean by at most half.
    """
    rng, scenario = Random(seed), draw_cluster(seed)
    machine = Machine(slowness=rng.choice((10.0, 30.0)), spaces=rng.randint(1, 4), parallel=4)
    models = tuple(draw_model(rng, name, LOCAL, min(scenario.load_s, 20.0)) for name in "abcd"[: rng.randint(2, 4)])
    wanted = rng.choices(models, weights=(8, 2, 1, 1)[: len(models)], k=12)
    callers = tuple(Caller(CHAT, each.name, 8, 60, rng.choice((0.0, 0.3, 3.0)), round(rng.uniform(0, 20), 1)) for each in wanted)
    scenario = replace(scenario, machines=(machine,), models=models, callers=callers)
    one, three = Fleet(scenario).play(), Fleet(replace(scenario, machines=(machine,) * 3, shares_ram=True)).play()
    assert_all_answered(three)
    one_s, three_s = ([call.seconds for call in fleet.calls] for fleet in (one, three))
    is_fairer = max(three_s) < max(one_s) / 2 and fmean(three_s) < 1.5 * fmean(one_s)
    assert is_fairer or len(three.loads) <= 2 * len(one.loads) + 3 * machine.spaces, f"{three.loads}, not {one.loads}\n{three.scenario}"


# --- 6. An estimate recovers from an outlier. What is overdue is expected later, not sooner. ---


def test_an_outlier_refuses_nothing_later(seed):
    """A first start or some first tokens take 15 times as long.

    Later requests meet a deadline of 3 times their longest on any machine, plus 10 s.
    """
    rng, scenario = Random(seed), draw_cluster(seed)
    model = rng.choice([each for each in scenario.models if each.kind != EMBEDDER])
    if model.kind == LOCAL and model.load_s < 100 and rng.random() < 0.5:
        later_s = 20 * scenario.load_s + 100
        mishaps = Mishap(model.name, 0.0, 14 * model.load_s, is_start=True), Mishap(model.name, later_s - 1, 0.0, is_start=True)
    else:
        later_s = 3 * scenario.load_s + 1500
        mishaps = (Mishap(model.name, 2 * scenario.load_s + SLACK_S, 100.0, count=rng.choice((1, 4))),)
    early = [Caller(CHAT, model.name, 10, 600, 0.3 * scenario.load_s + 3, 1.0 + each) for each in range(2)]
    late = [Caller(CHAT, model.name, 3, 600, 0.5, later_s + each / 10) for each in range(5)]
    scenario = replace(scenario, callers=(*early, *late), mishaps=mishaps)
    free = Fleet(scenario).play()
    calls = [call for call in free.calls if call.caller in late]
    longest_s = max(max(call.seconds, free.lone_s(call, each.number)) for call in calls for each in free.workers)
    fleet = Fleet(replace(scenario, timeout_s=round(3 * longest_s + SLACK_S))).play()
    failed = [call for call in fleet.calls if call.caller in late and not call.is_answered and call.seconds < fleet.scenario.timeout_s / 2]
    assert not failed, f"{failed}\n{fleet.scenario}"


def test_an_overdue_start_is_not_nearly_ready(seed):
    """After 3 times its usual time, at least a third of the time so far is expected again."""
    scenario = draw_cluster(seed)
    machine = replace(scenario.machines[0], warm=(), pinned=())
    load_s = scenario.model("a").load_s
    scenario = replace(scenario, models=tuple([replace(each, min_copies=0) for each in scenario.models]))
    scenario = replace(
        scenario, machines=(machine,), callers=(Caller(CHAT, "a", 1, 60, 0.0),), mishaps=(Mishap("a", 0.0, 3 * load_s, is_start=True),)
    )

    def watch(fleet):
        now = fleet.events.now
        status = fleet.workers[0].core.statuses.refresh(now).get("a")
        began_s = next((at_s for at_s, _, model in fleet.loads if model == "a"), math.inf)
        if status is not None and not status.is_ready and status.size_bytes and now - began_s > 3 * load_s:
            assert status.ready_in_s > (now - began_s) / 3, f"{status}\n{scenario}"

    Fleet(scenario, watch, load_s / 2).play()


def test_the_measured_prefill_is_the_true_one(seed):
    """Within a factor of 2, for an agent's text of any density, with and without `cached_tokens`."""
    scenario = draw_cluster(seed)
    machine = replace(scenario.machines[0], context_tokens=LONG_CONTEXT, warm=("a",), pinned=())
    models = [replace(each, min_copies=0) for each in scenario.models]
    scenario = replace(scenario, machines=(machine,), models=tuple(models), callers=(Caller(AGENT, "a", 30, 20_000, 1.0),))
    fleet = Fleet(scenario).play()
    measured_s = fleet.workers[0].core.times.timings["a"].speeds.prefill_s(0, 30_000)
    true_s = fleet.servers[0].servers["a"].lone_s(30_000, 0, 1)
    assert true_s / 2 < measured_s < 2 * true_s, f"{measured_s:.2f} s, not {true_s:.2f} s\n{scenario}"
