"""Which model a worker evicts while an agent is in the middle of a task. Loads take 10 s, and time is an argument."""

import pytest
from one_call import text_request

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.replica import Replica
from roost.worker.core.agent_tasks import TaskStep
from roost.worker.core.cache.residency import Stage
from roost.worker.core.worker_core import Capacity, WorkerCore

CATALOGUE = "".join(f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "1GB"\n' for name in "abc")


def worker(spaces):
    return WorkerCore("w", parse_catalogue(CATALOGUE, ""), Capacity(spaces * 10**9, 8, 8), unmeasured_load_s=lambda _: 10.0)


def send(core, model, now, priority=0, **more):
    return core.arrive(text_request(model, "Hi", priority=priority), now, step=TaskStep(b"Hi", model == "a"), **more)


def load(core, model, now):
    core.lifecycle.loaded(core.cache.get(Replica(model)), 4, now)


def call_tool(core, job, now):
    job.calls_tool = True
    core.release(job, now, is_ok=True)


def ready(core):
    return {each.model for each in core.cache.resident if each.stage is Stage.READY}


@pytest.mark.parametrize(
    ("sent_at", "fields", "is_kept"),
    [
        (0.5, {}, True),
        (5.0, {}, False),
        (0.5, {"priority": 1}, False),
        (0.5, {"time_left_s": 45.0}, False),
        (0.5, {"time_left_s": 600.0}, True),
    ],
    ids=["sent at the same time", "sent knowingly", "higher priority", "near deadline", "far deadline"],
)
def test_a_load_that_was_sent_before_the_agent_was_known_leaves_it_a_turn(sent_at, fields, is_kept):
    core = worker(1)
    step = send(core, "a", 0.0)
    send(core, "b", sent_at, **fields)
    load(core, "a", 10.0)
    call_tool(core, step, 11.0)
    assert ready(core) == ({"a"} if is_kept else set())
    core.review_turns(21.5)
    assert ready(core) == set()


@pytest.mark.parametrize("is_other_busy", [False, True])
def test_the_other_model_is_evicted_although_the_agents_is_idle(is_other_busy):
    core = worker(2)
    other, step = send(core, "b", 0.0), send(core, "a", 0.0)
    load(core, "b", 10.0)
    load(core, "a", 10.0)
    if is_other_busy:
        send(core, "c", 11.0)
    call_tool(core, step, 12.0)
    core.release(other, 13.0, is_ok=True)
    send(core, "c", 14.0)
    assert ready(core) == {"a"}
