"""Which callers a worker expects back. Time is an argument, and a reload takes 10 s."""

import gc
import json
import random

import pytest

from roost.worker.core.agent_tasks import MAX_CONVERSATIONS, SwapCost, TaskStep, TaskTracker, TrackedConversation

RELOAD_S = 10.0


class Callers:
    def __init__(self):
        self.tracker = TaskTracker(lambda _model, tokens: SwapCost(RELOAD_S, tokens / 1000))
        self.now = 0.0
        self.histories = {}

    def step(self, name="agent", *, after_s=0.3, calls_tool=True, offers_tools=True, owner="", tokens=0, is_ok=True):
        """Run the next step of the conversation `name`, which takes 1 s."""
        history = self.histories.setdefault(name, [name * 50])
        history.append(f"step {len(history)} of {name}")
        self.now += after_s
        step = TaskStep(json.dumps(history, indent=1).encode(), offers_tools, has_tool_result=offers_tools and len(history) > 2)
        conversation = self.tracker.begin("m", ("", owner), step, 0, self.now)
        self.expected_while_running = self.expected()
        self.now += 1.0
        self.tracker.end("m", conversation, self.now, run_s=1.0 if is_ok else None, calls_tool=calls_tool, tokens=tokens)
        return self

    def answer(self, name="agent", **fields):
        return self.step(name, calls_tool=False, offers_tools=False, **fields)

    def expected(self, in_s=0.0):
        tasks = self.tracker.unfinished("m", self.now + in_s)
        return (0, 0) if tasks is None else (tasks.announced, tasks.inferred)


def test_a_tool_call_is_waited_for_as_long_as_an_eviction_would_cost():
    callers = Callers().step(tokens=5000)
    assert [callers.expected(in_s) for in_s in (0.0, 14.9, 15.1)] == [(1, 0), (1, 0), (0, 0)]


@pytest.mark.parametrize("ending", [{"calls_tool": False}, {"is_ok": False}], ids=["final answer", "cancelled"])
def test_a_task_ends_with_its_last_response(ending):
    assert Callers().step().step().step(**ending).expected() == (0, 0)


def test_a_chat_on_the_same_model_does_not_end_a_task():
    assert Callers().step().step().answer("chat", after_s=0.0).step("other agent").step("other agent", calls_tool=False).expected() == (
        1,
        0,
    )


def test_a_conversation_with_slow_tools_stops_holding_and_starts_again_with_quick_ones():
    callers = Callers().step().step(after_s=60.0)
    assert callers.expected() == (1, 0)
    assert callers.step(after_s=60.0).expected() == (0, 0)
    assert callers.step().expected() == (1, 0)


def test_soon_after_a_slow_tool_only_a_usual_gap_is_waited_for():
    callers = Callers().step().step().step(after_s=60.0).step()
    assert [callers.expected(in_s) for in_s in (0.5, 2.0)] == [(1, 0), (0, 0)]
    assert callers.step().step().expected(in_s=9.0) == (1, 0)


@pytest.mark.parametrize(("owner", "after_s", "is_held"), [("", 0.1, False), ("another key", 0.1, True), ("", 20.0, True)])
def test_an_agent_whose_tool_has_called_another_model_is_not_waited_for_long_again(owner, after_s, is_held):
    callers = Callers().step().step()
    nested = callers.tracker.begin("other", ("", owner), TaskStep(b"a summary"), 0, callers.now + after_s)
    callers.tracker.end("other", nested, callers.now + 21.0, run_s=1.0, calls_tool=False, tokens=0)
    callers.step(after_s=21.1)
    for _ in range(6):
        callers.step()
    assert [callers.expected(in_s) for in_s in (0.5, 9.0)] == [(1, 0), (int(is_held), 0)]
    for _ in range(10):
        callers.step()
    assert callers.expected(in_s=9.0) == (1, 0)


def test_chats_that_are_offered_tools_and_call_none_soon_stop_counting():
    callers = Callers()
    counts = [callers.step(f"chat {number}", after_s=5.0, calls_tool=False).expected_while_running[0] for number in range(5)]
    assert counts == [1, 1, 1, 0, 0]
    assert callers.step(after_s=5.0).step().expected_while_running == (1, 0)


def test_a_new_session_with_the_same_system_prompt_is_another_conversation():
    callers = Callers()
    callers.histories = {name: ["The system prompt. " * 500] for name in ("first", "other")}
    assert callers.step("first").step("other", after_s=0.9, calls_tool=False).expected() == (1, 0)


def test_a_slow_tool_says_nothing_of_another_conversation():
    callers = Callers().step("slow").step("slow", after_s=60.0).step("slow", after_s=60.0)
    assert callers.step("quick").expected() == (1, 0)


def test_a_caller_that_never_returns_stops_holding_but_others_do_not():
    callers = Callers()
    assert [callers.step(f"document {number}", after_s=60.0).expected() for number in range(4)] == [(1, 0), (1, 0), (0, 0), (0, 0)]
    assert callers.step(owner="another key").expected() == (1, 0)


def test_an_agent_that_edits_its_last_message_is_the_same_agent():
    callers = Callers().step().step()
    callers.histories["agent"][-1] = "edited"
    assert callers.step(calls_tool=False).expected() == (0, 0)


def test_a_conversation_that_returns_at_once_is_expected_for_a_few_of_its_gaps():
    callers = Callers().answer()
    assert callers.expected() == (0, 0)
    callers.answer().answer()
    assert [callers.expected(in_s) for in_s in (0.5, 2.0)] == [(0, 1), (0, 0)]


def test_one_human_pause_is_forgiven_but_not_two():
    callers = Callers()
    for _ in range(8):
        callers.answer()
    assert [callers.answer(after_s=86.0).expected() for _ in range(2)] == [(0, 1), (0, 0)]


def test_a_script_with_unrelated_prompts_is_expected():
    callers = Callers()
    assert [callers.answer(f"line {number}", after_s=0.01).expected() for number in range(4)] == [(0, 0), (0, 0), (0, 1), (0, 1)]


@pytest.mark.parametrize("rate_per_s", [0.1, 0.7, 5.0])
def test_independent_requests_are_hardly_ever_expected(rate_per_s):
    tracker, rng = Callers().tracker, random.Random(1)
    now, running, expected = 0.0, [], 0
    for _ in range(1000):
        now += rng.expovariate(rate_per_s)
        while running and running[0][0] <= now:
            ended_at, conversation = running.pop(0)
            tracker.end("m", conversation, ended_at, run_s=1.0, calls_tool=False, tokens=0)
        running.append((now + 1.0, tracker.begin("m", ("", ""), TaskStep(b"The system prompt. " * 50 + rng.randbytes(8)), 0, now)))
        expected += tracker.unfinished("m", now) is not None
    assert expected < 100


def test_a_crowd_of_single_requests_takes_bounded_memory_and_does_not_push_out_an_agent():
    callers = Callers().answer().answer().answer()
    for number in range(10 * MAX_CONVERSATIONS):
        callers.answer(f"chat {number}", owner=str(number), after_s=-1.0)
    assert callers.answer().expected(in_s=0.1) == (0, 1)
    assert sum(isinstance(each, TrackedConversation) and each.owner[1].isdigit() for each in gc.get_objects()) <= MAX_CONVERSATIONS
