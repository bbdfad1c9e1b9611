"""`roost capacity` on batching servers, whose requests wait for each other without waiting for a slot."""

from dataclasses import replace
from random import Random

import pytest

from roost.client.results import ClusterState, ModelSnapshot, WorkerSnapshot
from roost.cluster.model_spec import COMMAND
from roost.cluster.worker_state import CatalogueModel, Liveness
from roost.lab.capacity.batches import turns_of
from roost.lab.capacity.changes import ClusterChange, replay
from roost.lab.capacity.history import history_of
from roost.sim import Ask, Reports, Simulation
from roost.sim.batching.server import BatchingServer
from roost.v1.records_pb2 import RecordedRequest


def chats(count=8, turns=25):
    rng = Random(1)
    asks = []
    for chat in range(1, count + 1):
        tokens, at_s = rng.randrange(20_000, 40_000), rng.uniform(0, 60)
        for _ in range(turns):
            asks.append(Ask(at_s, 0, tokens, 300, conversation=chat))
            tokens += rng.randrange(1000, 3000)
            at_s += rng.uniform(15, 25)
    return sorted(asks)


def recorded(asks, workers):
    """Run a simulated cluster in place of a real one, and return its records and its state."""
    simulation = Simulation(workers=workers, trace=asks, server=BatchingServer(), reports=Reports(), may_queue=True)
    run = simulation.run()
    log, name = run.ledger, simulation.models[0].name
    requests = [
        RecordedRequest(
            at=1000 + ask.at_s,
            model=name,
            worker=log.workers[log.worker[number]],
            outcome="ok",
            prompt_tokens=ask.prompt_tokens,
            cached_tokens=run.prefills[number].cached_tokens,
            output_tokens=ask.output_tokens,
            queued_s=log.wait_s[number],
            prefill_s=log.ttft_s[number] - log.wait_s[number],
            decode_s=log.sojourn_s[number] - log.ttft_s[number],
        )
        for number, ask in enumerate(asks)
    ]
    states = [each.next_report(has_catalogue=True, outcomes=(), follows=0) for each in simulation.machines]
    snapshots = tuple(WorkerSnapshot(state, Liveness.LIVE, 0.0, 0) for state in states)
    model = ModelSnapshot(CatalogueModel(name, COMMAND, simulation.models[0].memory_bytes, load_time_s=20.0), log.workers, ())
    return requests, ClusterState(1.0, 0, workers, 0.0, 0, snapshots, (model,), 0, 0, 0, "expected-wait", None, 1)


def history(asks, workers):
    requests, state = recorded(asks, workers)
    return history_of(requests, [], state, 10_000.0)


@pytest.mark.slow
@pytest.mark.sweep(0)
def test_it_predicts_what_another_worker_and_more_traffic_change():
    one, two = history(chats(), 1), history(chats(), 2)
    assert one.real.mean_wait_s > 2 * two.real.mean_wait_s > 0
    assert replay(one, ClusterChange("")).mean_wait_s == pytest.approx(one.real.mean_wait_s, rel=0.3)
    assert replay(two, ClusterChange("", workers=1)).mean_wait_s == pytest.approx(one.real.mean_wait_s, rel=0.3)
    assert replay(one, ClusterChange("", workers=2)).mean_wait_s < 0.7 * one.real.mean_wait_s
    assert replay(two, ClusterChange("", traffic=2.0)).mean_wait_s > 1.5 * two.real.mean_wait_s


def test_requests_that_ran_alone_have_not_waited():
    assert history(chats(count=1, turns=60), 1).real.mean_wait_s < 0.01


def test_recorded_times_are_kept_if_the_server_does_not_report_its_cached_tokens():
    requests, state = recorded(chats(count=3), 1)
    for each in requests:
        each.cached_tokens = 0
    assert not history_of(requests, [], state, 10_000.0).servers


@pytest.mark.slow
def test_models_with_and_without_speeds_are_replayed_together():
    requests, state = recorded(chats(count=3), 1)
    other = ModelSnapshot(CatalogueModel("other", COMMAND, 1, load_time_s=1.0), (), ())
    requests += [RecordedRequest(at=1000 + 5 * at, model="other", worker="worker-0", outcome="ok", decode_s=1.0) for at in range(20)]
    both = history_of(requests, [], replace(state, models=(*state.models, other)), 10_000.0)
    assert len(both.servers) == 1
    outcome = replay(both, ClusterChange("", memory=2.0))
    assert (outcome.requests, outcome.rejected) == (95, 0)


@pytest.mark.slow
def test_a_cluster_of_external_servers_is_replayed():
    requests, state = recorded(chats(count=3), 2)
    external = ModelSnapshot(replace(state.models[0].model, engine="openai", size_bytes=0, load_time_s=0.0), (), ())
    replayed = history_of(requests, [], replace(state, models=(external,)), 10_000.0)
    assert replayed.servers
    assert replay(replayed, ClusterChange("", workers=1)).mean_wait_s > replay(replayed, ClusterChange("", workers=3)).mean_wait_s


def test_turns_are_linked_by_their_cached_tokens_and_a_shared_prefix_is_left_out():
    lengths = [(9000, 0), (20_000, 6000), (9500, 9088), (21_000, 20_096)]
    turns = turns_of([RecordedRequest(prompt_tokens=prompt, cached_tokens=cached, output_tokens=100) for prompt, cached in lengths])
    assert turns == [(1, 9000, 0), (2, 14_000, 0), (1, 9500, 9088), (2, 15_000, 14_096)]
