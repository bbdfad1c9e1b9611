"""Prefix-aware routing: where prompts with a shared prefix go, and how long they may wait for it."""

import json
import random
import re
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from placement_cases import MODELS, worker

from roost.cluster.decision import Decision, PlacementRequest, Tenant
from roost.cluster.errors import InvalidField
from roost.cluster.prefix import BLOCK_BYTES, MAX_BLOCKS, MAX_HASHED_BYTES, TOKEN_BYTES, block_ends, hash_prompt, hash_session
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelTiming, WorkerState
from roost.infra.codec.decisions import decision_to_wire, request_from_wire, request_to_wire
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported
from roost.scheduler.recording.request_json import request_from_json, request_to_json
from roost.scheduler.recording.state_json import state_from_json, state_to_json
from roost.scheduler.state.prefixes import MAX_HOLDERS, PrefixIndex, Visit
from roost.v1 import scheduler_pb2

MODEL = "llama-7b"
TOKEN_S = 0.001
BLOCK_TOKENS = BLOCK_BYTES // TOKEN_BYTES
CHAT = tuple(range(100, 110))  # ten blocks: their prefill takes 1.28 s
SAVED_S = len(CHAT) * BLOCK_TOKENS * TOKEN_S
SMALL_KV, LARGE_KV = 10_000, 500_000  # bytes per token: both restore faster than a prefill, but only the first copies faster


class Cluster:
    """Workers with the model ready and responses of `service_s`, and a scheduler that receives every change."""

    def __init__(self, workers: int = 4, *, token_s: float = TOKEN_S, service_s: float = 1.0, shared: bool = False) -> None:
        self.timings = {MODEL: ModelTiming(service_s, 3.0, token_s)}
        self.decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("c", is_view_shared=shared), rng=random.Random(3))
        self.states = {f"w{number}": worker(f"w{number}", MODEL, timings=self.timings, slots=2) for number in range(workers)}
        for state in self.states.values():
            self.apply_report(state)

    def apply_report(self, state: WorkerState, now: float = 0.0) -> None:
        self.states[state.node_id] = state
        self.decider.handle_event(Reported(state, is_streamed=True, stream=1), now)

    def schedule(self, prefix: tuple[int, ...] = CHAT, now: float = 1.0, **more: Any) -> Decision:
        answer = self.decider.schedule(PlacementRequest("r", MODEL, prefix=prefix, **more), now)
        assert isinstance(answer, Decision)
        state = self.states[answer.worker_id]
        self.apply_report(replace(state, sequence=state.sequence + 1, outcomes=()), now)
        self.decider.placer.confirm_reservations(answer.worker_id, now + 1)  # it was served at once
        return answer

    def change(self, node_id: str, now: float, **fields: Any) -> None:
        state = self.states[node_id]
        self.apply_report(replace(state, sequence=state.sequence + 1, **fields), now)

    def busy(self, node_id: str, waiting: int, now: float = 2.0) -> None:
        state = self.states[node_id]
        self.apply_report(replace(state, sequence=state.sequence + 1, busy_slots=2, queue_depth=waiting), now)


@pytest.mark.parametrize("shared", [False, True])
def test_a_chat_continues_on_the_worker_that_has_its_prefix(shared: bool) -> None:  # noqa: FBT001
    cluster = Cluster(shared=shared)
    first = cluster.schedule()
    longer = (*CHAT, 7, 8)
    assert {cluster.schedule(longer).worker_id for _ in range(20)} == {first.worker_id}
    assert len({cluster.schedule((number,)).worker_id for number in range(40)}) == 4, "other chats go anywhere"


@pytest.mark.parametrize(("service_s", "goes_back"), [(0.5 * SAVED_S, True), (4 * SAVED_S, False)])
def test_a_request_waits_for_its_cached_prefix_no_longer_than_a_prefill_takes(service_s: float, goes_back: bool) -> None:  # noqa: FBT001
    cluster = Cluster(service_s=service_s)
    first = cluster.schedule()
    cluster.busy(first.worker_id, waiting=0)  # a slot is free in half a service time
    assert (cluster.schedule(now=3.0).worker_id == first.worker_id) is goes_back


@pytest.mark.parametrize(("checkpoint_tokens", "rewound_tokens", "changed_tokens"), [(0, 4096, 1024), (1000, 3096, 0)])
def test_a_model_with_checkpoints_is_expected_to_resume_only_before_a_changed_turn(
    checkpoint_tokens: int, rewound_tokens: int, changed_tokens: int
) -> None:
    cluster, rng = Cluster(workers=1), random.Random(1)
    cluster.change("w0", 0.5, timings={MODEL: ModelTiming(1.0, 3.0, TOKEN_S, kv_token_bytes=SMALL_KV, checkpoint_tokens=checkpoint_tokens)})
    turns = [rng.randbytes(8192) for _ in range(5)]

    def expected_tokens(text: bytes) -> int:
        hashes = hash_prompt(text)
        found = re.search(r"(\d+) prompt tokens", cluster.schedule(hashes.blocks, prefix_bytes=hashes.length).reason)
        return int(found[1]) if found else 0

    assert [expected_tokens(b"".join(turns[:count])) for count in range(1, 5)] == [0, 2048, 4096, 6144]
    assert expected_tokens(b"".join(turns[:2]) + turns[2][:1024] + turns[4]) == pytest.approx(rewound_tokens, abs=256)
    assert expected_tokens(turns[0][:4096] + turns[4]) == changed_tokens
    assert expected_tokens(turns[0][:4096] + turns[3]) == 1024, "the first change has saved that prefix"
    system, *steps = (rng.randbytes(size) for size in (40_960, 1536, 30_000, 30_000, 4096))
    for count in range(1, 4):
        expected_tokens(system + b"".join(steps[:count]))
    assert expected_tokens(system + steps[0] + steps[3]) == pytest.approx(10_624 - checkpoint_tokens, abs=256), "a deep rewind"
    assert expected_tokens(system + steps[3]) >= 10_240 - checkpoint_tokens, "a second chat"
    assert state_from_json(state_to_json(cluster.states["w0"], None), None, None).timings == cluster.states["w0"].timings


def test_without_a_prompt_cache_any_worker_is_chosen() -> None:
    cluster = Cluster(token_s=0.0)
    assert len({cluster.schedule().worker_id for _ in range(40)}) == 4


def test_a_reloaded_model_has_no_cached_prefixes() -> None:
    cluster = Cluster(service_s=0.5 * SAVED_S)
    first = cluster.schedule().worker_id
    state = cluster.states[first]
    cluster.apply_report(replace(state, sequence=state.sequence + 1, models={}), 2.0)
    cluster.apply_report(replace(state, sequence=state.sequence + 2), 3.0)
    cluster.busy(first, waiting=0, now=3.0)
    assert cluster.schedule(now=4.0).worker_id != first


def saving(cluster: Cluster, kv_token_bytes: int) -> None:
    """Make all workers report that they save conversations of this size per token."""
    for state in list(cluster.states.values()):
        timings = {MODEL: replace(state.timings[MODEL], kv_token_bytes=kv_token_bytes)}
        cluster.change(state.node_id, 0.0, timings=timings)


def test_the_reason_gives_the_expected_cached_tokens() -> None:
    cluster = Cluster()
    tokens = str(len(CHAT) * BLOCK_TOKENS)
    assert tokens not in cluster.schedule().reason
    assert tokens in cluster.schedule().reason


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("kv_token_bytes", [SMALL_KV, LARGE_KV])
def test_an_unloaded_model_is_loaded_where_its_conversation_is_saved(kv_token_bytes: int, shared: bool) -> None:  # noqa: FBT001
    cluster = Cluster(12, shared=shared)
    saving(cluster, kv_token_bytes)
    first = cluster.schedule().worker_id
    for node_id in list(cluster.states):
        cluster.change(node_id, 2.0, models={}, memory_used_bytes=0)
    decisions = [cluster.schedule(now=3.0) for _ in range(5)]
    assert {(each.worker_id, each.cache_peer) for each in decisions} == {(first, "")}


@pytest.mark.parametrize(("kv_token_bytes", "is_copied"), [(SMALL_KV, True), (LARGE_KV, False), (0, False)])
@pytest.mark.parametrize("change", [{"is_draining": True}, {"models": {}}, {"busy_slots": 2, "queue_depth": 20}], ids=str)
def test_a_conversation_is_copied_if_that_beats_its_prefill(change: dict[str, Any], kv_token_bytes: int, is_copied: bool) -> None:  # noqa: FBT001
    cluster = Cluster()
    saving(cluster, kv_token_bytes)
    first = cluster.schedule().worker_id
    cluster.change(first, 2.0, **change)
    decision = cluster.schedule(now=3.0)
    assert decision.worker_id != first
    assert decision.cache_peer == (first if is_copied else "")
    assert decision_to_wire(decision, scheduler_pb2.PLANE_UNSPECIFIED).cache_peer == decision.cache_peer


@pytest.mark.parametrize("shared", [False, True])
def test_a_conversation_in_a_workers_ram_draws_the_load_there_but_is_never_copied(shared: bool) -> None:  # noqa: FBT001
    cluster = Cluster(12, shared=shared)
    for state in list(cluster.states.values()):
        cluster.change(state.node_id, 0.0, timings={MODEL: replace(state.timings[MODEL], keeps_kv_in_ram=True)})
    first = cluster.schedule().worker_id
    for node_id in list(cluster.states):
        cluster.change(node_id, 2.0, models={}, memory_used_bytes=0)
    decision = cluster.schedule(now=3.0)
    assert (decision.worker_id, decision.cache_peer) == (first, "")
    assert str(len(CHAT) * BLOCK_TOKENS) in decision.reason
    cluster.change(first, 4.0, is_draining=True)
    decision = cluster.schedule(now=5.0)
    assert (decision.worker_id != first, decision.cache_peer) == (True, "")


def test_a_restarted_workers_conversations_are_expected_nowhere_until_one_reports_them() -> None:
    cluster = Cluster(8)
    saving(cluster, SMALL_KV)
    first = cluster.schedule().worker_id
    cluster.change(first, 2.0, epoch=cluster.states[first].epoch + 1)
    assert str(len(CHAT) * BLOCK_TOKENS) not in cluster.schedule(now=3.0).reason


def test_tenants_do_not_share_conversations() -> None:
    cluster = Cluster()
    saving(cluster, SMALL_KV)
    first = cluster.schedule(tenant=Tenant("a")).worker_id
    assert not cluster.schedule(tenant=Tenant("b"), excluded=frozenset({first})).cache_peer
    assert cluster.schedule(tenant=Tenant("a"), excluded=frozenset({first})).cache_peer == first


@pytest.mark.parametrize("opening_bytes", [600, 5_000])
def test_chats_that_share_a_long_system_prompt_are_told_apart_and_spread(opening_bytes: int) -> None:
    cluster, rng = Cluster(2), random.Random(1)
    system = rng.randbytes(60_000)
    chats = [system + rng.randbytes(opening_bytes) for _ in range(12)]
    served: list[list[str]] = [[] for _ in chats]
    for _ in range(6):
        for at in range(len(chats)):
            blocks, length = hash_prompt(chats[at])
            served[at].append(cluster.schedule(blocks, prefix_bytes=length).worker_id)
            chats[at] += rng.randbytes(rng.randrange(50, 3_000))
    assert all(len(set(workers[2:])) == 1 for workers in served), "a chat may move only while that costs next to nothing"
    assert min([workers[-1] for workers in served].count(node_id) for node_id in cluster.states) >= 4


def test_a_burst_with_one_prompt_does_not_pile_up_on_one_batching_replica() -> None:
    cluster = Cluster(2)
    for node_id in list(cluster.states):
        cluster.change(node_id, 0.0, slots=64)
    decisions = [cluster.decider.schedule(PlacementRequest("r", MODEL, prefix=CHAT), 1.0) for _ in range(40)]
    chosen = [each.worker_id for each in decisions if isinstance(each, Decision)]
    assert min(chosen.count(node_id) for node_id in cluster.states) >= 15


def test_schedulers_agree_on_a_sessions_replica_and_spread_sessions() -> None:
    one, other = Cluster(token_s=0.0), Cluster(token_s=0.0, shared=True)
    other.schedule(())
    sessions = [hash_session(f"chat-{number}") for number in range(60)]
    chosen = [one.schedule((), session=session).worker_id for session in sessions]
    assert chosen == [other.schedule((), session=session).worker_id for session in sessions]
    assert min(chosen.count(node_id) for node_id in one.states) >= 5


def test_a_session_leaves_a_full_replica_and_stays_on_the_next() -> None:
    cluster = Cluster()
    first = cluster.schedule((), session=7).worker_id
    cluster.busy(first, waiting=1)
    second = cluster.schedule((), now=3.0, session=7).worker_id
    cluster.change(first, 3.0, busy_slots=0, queue_depth=0)
    assert second != first
    assert {cluster.schedule((), now=3.0, session=7).worker_id for _ in range(10)} == {second}


@given(st.integers(0, 300_000), st.integers(0, 300_000), st.integers(0, 300_000))
def test_prompts_match_up_to_a_point_near_where_they_part(shared: int, one: int, other: int) -> None:
    prompts = b"s" * shared + b"a" * one, b"s" * shared + b"b" * other
    first, second = (dict(zip(hash_prompt(each).blocks, block_ends(len(each)), strict=True)) for each in prompts)
    matched = max((first[block] for block in first.keys() & second.keys()), default=0)
    assert 0 <= shared - matched <= max(BLOCK_BYTES, max(one, other) / 3)


def test_blocks_are_bounded() -> None:
    assert max(len(block_ends(length)) for length in (MAX_HASHED_BYTES - 1, MAX_HASHED_BYTES, 10**9)) <= MAX_BLOCKS
    assert hash_prompt(b"short").blocks == ()


@pytest.mark.parametrize("prefix_bytes", [-1, BLOCK_BYTES, 2**32 - 1])
def test_a_length_that_does_not_fit_the_hashes_is_rejected(prefix_bytes: int) -> None:
    with pytest.raises(InvalidField, match="prefix_bytes"):
        PlacementRequest("r", MODEL, prefix=CHAT, prefix_bytes=prefix_bytes)


def test_the_prefix_index_is_bounded_and_keeps_the_newest_entries() -> None:
    def request(*prefix: int) -> PlacementRequest:
        return PlacementRequest("r", MODEL, prefix=prefix)

    prefixes, visit = PrefixIndex(), Visit(1.0, 1.0)
    for number in range(MAX_HOLDERS + 2):
        prefixes.record(request(1, 2), f"w{number}", visit)
    known = prefixes.lookup(request(1, 2, 3)).holders
    assert known["w9"] == (2 * BLOCK_BYTES, visit)
    assert len(known) == MAX_HOLDERS
    assert "w0" not in known
    for block in range(3, 70_000):
        prefixes.record(request(1, block), "w", visit)
    assert len(prefixes) <= 65_536
    assert prefixes.lookup(request(1)).holders, "what all prompts share is forgotten last"


@pytest.mark.parametrize(("workers", "blocks"), [(1, 16_384), (2, 32_768), (9, 65_536)])
def test_the_index_grows_with_the_workers_up_to_a_limit(workers, blocks):
    prefixes = PrefixIndex()
    for number in range(1100):
        prefix = tuple(range(number * 64, number * 64 + 64))
        prefixes.record(PlacementRequest("r", MODEL, prefix=prefix), f"w{number % workers}", Visit(0.0, 0.0))
    assert len(prefixes) == blocks


def test_a_recording_keeps_prefixes_and_prefill_times() -> None:
    request = PlacementRequest("r", MODEL, prefix=CHAT[:4], prefix_bytes=4 * BLOCK_BYTES, session=2**64 - 1)
    assert request_from_wire(request_to_wire(request)) == request
    assert request_from_json(json.loads(json.dumps(request_to_json(request)))) == request
    state = worker("w", MODEL, timings={MODEL: ModelTiming(1.0, 2.0, 0.001)}, catalogue=None)
    assert state_from_json(json.loads(json.dumps(state_to_json(state, None))), None, None).timings == state.timings
