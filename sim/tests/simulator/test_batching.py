"""Simulated batching servers: step times, the bounded prefix cache, and faults."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from roost.sim import Ask, BatchingServer, PrefixTrace, Reports, Run, Simulation, kill_worker, restart_worker
from roost.sim.prefix_trace import TracedRequest
from roost.sim.prefixes import BlockIds

SERVER = BatchingServer(cache_tokens=10_000, chunk_tokens=1000, step_s=0.1, token_s=0.001, attend_s=0.0, read_s=0.0)
CHUNK_S, DECODE_S = 1.1, 0.101


def turn(at_s: float, chat: int, prompt: int, output: int = 1, model: int = 0) -> TracedRequest:
    blocks = BlockIds((range(prompt // 100),), 100).scoped(str(chat))
    return TracedRequest(f"model-{model}", prompt, output, blocks, at_s)


def cluster(*requests: TracedRequest, **settings: Any) -> Simulation:
    return Simulation(trace=PrefixTrace(requests=requests), **{"server": SERVER, **settings})


def cached(run: Run) -> list[int]:
    return [run.prefills[number].cached_tokens for number in run.ledger.served()]


def test_a_prompt_is_prefilled_in_chunks_and_then_decoded() -> None:
    run = cluster(turn(0, 1, 3000, 11)).run()
    assert run.ttfts[0] == pytest.approx(3 * CHUNK_S)
    assert run.sojourns[0] == pytest.approx(3 * CHUNK_S + 10 * DECODE_S)


def test_a_prefill_joins_the_next_step_and_slows_the_running_response() -> None:
    run = cluster(turn(0, 1, 1000, 101), turn(5, 2, 2000)).run()
    assert run.ttfts[1] == pytest.approx(2 * CHUNK_S, abs=DECODE_S)
    assert run.sojourns[0] == pytest.approx(CHUNK_S + 100 * DECODE_S + 2000 * SERVER.token_s)


def test_a_step_takes_longer_with_more_context() -> None:
    server = replace(SERVER, step_s=0.0, token_s=0.0, attend_s=1e-6, read_s=1e-3)
    run = cluster(turn(0, 1, 2000, 3), server=server).run()
    assert run.ttfts[0] == pytest.approx(2.0)
    assert run.sojourns[0] == pytest.approx(2.0 + 2.001 + 2.002)


def test_each_worker_may_have_its_own_speed() -> None:
    servers = [SERVER, replace(SERVER, slowness=3.0)]
    run = cluster(turn(0, 1, 1000), turn(0, 2, 1000), workers=2, server=servers, policy="round-robin").run()
    assert dict(zip(run.workers, run.ttfts, strict=True)) == pytest.approx({0: CHUNK_S, 1: 3 * CHUNK_S})


def test_the_least_recently_used_prompt_loses_its_end_first() -> None:
    chats = [1, 2, 1, 3, 1, 2]
    run = cluster(*[turn(20 * number, chat, 4000, 100) for number, chat in enumerate(chats)]).run()
    assert cached(run) == [0, 0, 3999, 0, 3999, 1900]
    assert run.totals["prompt_tokens"] == 24_000
    assert run.totals["computed_over_perfect"] == pytest.approx(14_102 / 12_003)


@pytest.mark.parametrize(("chat", "waits"), [(1, False), (2, True)])
def test_a_request_waits_for_cache_space_unless_it_shares_the_blocks(chat: int, *, waits: bool) -> None:
    run = cluster(turn(0, 1, 6000, 100), turn(0, chat, 6000)).run()
    assert (run.ttfts[1] > run.sojourns[0]) == waits


def test_a_prompt_larger_than_the_cache_is_rejected_and_blocks_no_other() -> None:
    run = cluster(turn(0, 1, 20_000), turn(0, 2, 1000)).run()
    assert [record.is_served for record in run.ledger.records()] == [False, True]
    assert run.totals["prompt_tokens"] == 1000


def test_a_prompt_larger_than_one_cache_fails_over_to_a_larger_one() -> None:
    servers = [SERVER, replace(SERVER, cache_tokens=50_000)]
    run = cluster(turn(0, 1, 20_000), turn(0, 2, 20_000), workers=2, server=servers, policy="round-robin").run()
    assert run.workers == [1, 1]


def test_a_cancelled_prefill_leaves_only_what_it_computed() -> None:
    run = cluster(turn(0, 1, 9000), turn(100, 1, 3000), timeout_s=2.5).run()
    assert cached(run) == [2000]
    assert run.totals["computed_tokens"] == 3000


def test_an_unload_and_a_restart_empty_the_cache() -> None:
    first, last = turn(0, 1, 2000), turn(200, 1, 2000)
    assert cached(cluster(first, last).run()) == [0, 1999]
    assert cached(cluster(first, last, faults=kill_worker(50, 0) + restart_worker(60, 0)).run()) == [0, 0]
    assert cached(cluster(first, turn(100, 1, 2000, model=1), last, models=2, cache_models=1).run()) == [0, 0, 0]


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_response_resumes_after_its_last_token_on_another_worker(*, is_killed: bool) -> None:
    request = turn(0, 1, 1000, 101)
    settings = {"workers": 2, "reports": Reports()}
    (first,) = cluster(request, **settings).run().workers
    at_s = CHUNK_S + 49.5 * DECODE_S
    simulation = cluster(request, faults=kill_worker(at_s, first) if is_killed else (), **settings)
    if not is_killed:
        simulation.agenda.at(at_s, simulation.machines[first].migrate, "model-0")
    run = simulation.run()
    assert run.workers == [1 - first]
    assert run.ttfts[0] == pytest.approx(CHUNK_S)
    assert run.totals["computed_tokens"] == 1000 + 1050
    assert run.sojourns[0] == pytest.approx(at_s + CHUNK_S + 51 * DECODE_S, abs=0.3)


@pytest.mark.parametrize("plane", ["central", "gossip"])
def test_conversations_return_to_their_caches_without_a_hint(plane: str) -> None:
    turns = [turn(10 * step + chat, chat, 2000 + 200 * step) for step in range(4) for chat in range(4)]
    run = cluster(*turns, workers=3, plane=plane, reports=Reports(), may_queue=True).run()
    assert run.totals["computed_over_perfect"] == 1.0


def test_a_worker_reports_only_the_conversations_that_fit_its_cache() -> None:
    simulation = cluster(*[turn(10 * chat, chat, 4000) for chat in range(8)])
    simulation.run()
    assert len(simulation.machines[0].core.conversations.table()) == 3


def test_plain_requests_share_a_prefix_only_within_a_conversation() -> None:
    trace = [Ask(10 * number, 0, 650, 5, conversation=chat) for number, chat in enumerate([0, 0, 1, 2, 1])]
    assert cached(Simulation(trace=trace, server=SERVER).run()) == [0, 0, 0, 0, 640]


@pytest.mark.parametrize("seed", range(4))
def test_every_request_ends_under_mixed_faults(seed: int) -> None:
    rng = Random(seed)
    turns = [turn(at_s, rng.randrange(5), rng.randrange(11_000), rng.randrange(60), rng.randrange(3)) for at_s in range(0, 120, 2)]
    faults = kill_worker(rng.uniform(5, 50), 0) + restart_worker(55, 0)
    timeout_s = rng.choice([None, 15.0])
    simulation = cluster(
        *turns, workers=3, slots=3, models=3, cache_models=2, faults=faults, timeout_s=timeout_s, may_queue=True, seed=seed
    )
    for at_s in range(60, 120, 7):
        simulation.agenda.at(at_s, rng.choice(simulation.machines).migrate, f"model-{rng.randrange(3)}")
    run = simulation.run(duration_s=120)
    assert run.totals["open"] == 0
    assert run.totals["computed_over_perfect"] >= 1.0
    assert all(0 < ttft <= sojourn for ttft, sojourn in zip(run.ttfts, run.sojourns, strict=True))


@pytest.mark.parametrize("settings", [{"server": [SERVER] * 2}, {"server": replace(SERVER, chunk_tokens=0)}, {"service": 1.0}])
def test_an_invalid_server_is_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="server"):
        cluster(turn(0, 1, 100), **settings)
