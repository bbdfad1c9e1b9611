from dataclasses import replace

import pytest

from roost.gossip.protocol.config import LAN, Address, Bounds, StateParameters
from roost.gossip.protocol.events import (
    ClusterJoined,
    EpochRaised,
    HotChanged,
    LeaveCompleted,
    MemberChanged,
    MemberTransition,
    NameConflict,
    SeedsUnreachable,
)
from roost.gossip.protocol.membership.members import member_id_of
from roost.gossip.protocol.messages import (
    Ack,
    Alive,
    ColdDelta,
    Dead,
    Digest,
    HotRecord,
    HotRecords,
    IndirectPing,
    Left,
    MemberEntry,
    Nack,
    Packet,
    Ping,
    PushPull,
    PushPullReply,
    Status,
    StreamAck,
    StreamMessage,
    StreamPing,
    Suspect,
    Want,
)
from roost.gossip.protocol.state.digests import digest_of, entries_in
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.frame_format import frame_size

from .conversation import QUIET, ObjectNode, address_of, alive, deliver, events, make_node, run_timers, sent, transitions

STATE = StateParameters()


def node_with(*names: str, state: StateParameters = QUIET, is_lifeguard_enabled: bool = True) -> ObjectNode:
    node = make_node("me", swim=replace(LAN, is_lifeguard_enabled=is_lifeguard_enabled), state=state)
    for name in names:
        deliver(node, name, alive(name))
    events(node)
    for name in names:
        node.rumours.drop(name)
    return node


def exchange(requester: ObjectNode, answering: ObjectNode, now: float) -> None:
    """Deliver every stream request of one node to the other, and the responses back."""
    for request in requester.stream_requests(now):
        reply = answering.receive_stream(request.data, now)
        if reply is None:
            requester.stream_failed(request.request)
        else:
            requester.receive_stream_reply(request.request, reply, now)


def status_of(node: ObjectNode, name: str) -> Status:
    member = node.members.get(name)
    assert member is not None
    return member.status


# --- joining and leaving ---


def test_one_exchange_makes_two_nodes_know_each_other_and_their_state() -> None:
    one, two = make_node("one", state=STATE), make_node("two", state=STATE)
    one.publish_load(Load(queue_depth=3), 0.0)
    two.publish_keys({"zone": b"north"}, 0.0)
    one.publish_keys({"zone": b"south"}, 0.0)
    one.join([address_of("two")], 1.0)
    one.handle_timer(1.0)
    exchange(one, two, 1.0)
    exchange(one, two, 1.0)  # the third message of the sync
    assert one.peers()[0].name == "two"
    assert one.keys_of("two") == {"zone": b"north"}
    assert two.keys_of("one") == {"zone": b"south"}
    load = two.load_of("one", 1.0)
    assert load is not None
    assert load[0] == Load(queue_depth=3)
    assert ClusterJoined(address_of("two")) in events(one)


def test_seeds_are_retried_until_one_responds() -> None:
    node = make_node("me")
    node.join([("seed.example", 7946)], 0.0)
    contacted = []
    while (due := node.next_timer()) is not None and due <= 20.0:
        node.handle_timer(due)
        contacted += [due for request in node.stream_requests(due) if request.address == ("seed.example", 7946)]
    assert 4 <= len(contacted) <= 10
    assert [event for event in events(node) if isinstance(event, SeedsUnreachable)] == [SeedsUnreachable((("seed.example", 7946),))]
    assert contacted[-1] - contacted[-2] > contacted[1] - contacted[0]


def contacted_within(node: ObjectNode, seconds: float) -> list[float]:
    """Return the times at which the node opens a stream, up to the given time."""
    times = []
    while (due := node.next_timer()) is not None and due <= seconds:
        node.handle_timer(due)
        times += [due for _ in node.stream_requests(due)]
    return times


def test_a_leaving_seed_cannot_be_joined() -> None:
    one, two = make_node("one"), make_node("two")
    two.leave(0.0)
    one.join([address_of("two")], 0.5)
    one.handle_timer(0.5)
    exchange(one, two, 0.5)
    assert not [event for event in events(one) if isinstance(event, ClusterJoined)]
    assert len(contacted_within(one, 10.0)) >= 3, "it asks on"


def test_a_node_left_alone_contacts_its_seeds_immediately() -> None:
    one, two = make_node("one"), make_node("two")
    one.join([address_of("two")], 0.5)
    one.handle_timer(0.5)
    exchange(one, two, 0.5)
    assert ClusterJoined(address_of("two")) in events(one)
    deliver(one, "two", Left("two", 10, 0), now=2.0)
    again = contacted_within(one, 6.0)
    assert again[0] == 2.0
    assert len(again) >= 3


def test_while_a_member_is_dead_seeds_without_a_known_live_member_are_contacted_more_often() -> None:
    lasting: dict[str, list[Address]] = {}
    for who in ("alive", "dead"):
        one, two = make_node("one"), make_node("two")
        one.join([address_of("two"), address_of("gone")], 0.5)
        one.handle_timer(0.5)
        exchange(one, two, 0.5)
        deliver(one, "two", alive("gone"), *([Dead("gone", 10, 0, "two")] if who == "dead" else []), now=1.0)
        lasting[who] = []
        while (due := one.next_timer()) is not None and due <= 50.0:
            one.handle_timer(due)
            for _, frame in sent(one, due):
                if isinstance(frame, Ping):
                    deliver(one, frame.target, Ack(frame.sequence), now=due)
            lasting[who] += [request.address for request in one.stream_requests(due) if due > 2.0]
    assert address_of("gone") not in lasting["alive"]
    assert lasting["dead"].count(address_of("gone")) >= 4  # once in 10 s each, of two


def test_a_leave_is_gossiped_and_is_not_a_death() -> None:
    me, other = node_with("a", "b", "c"), node_with("me")
    me.leave(5.0)
    leave_frames = [frame for _, frame in run_timers(me, 7.0) if isinstance(frame, Left)]
    assert len(leave_frames) >= 4
    assert events(me) == [LeaveCompleted()]
    assert me.next_timer() is None
    deliver(other, "a", leave_frames[0])
    other_me = make_node("other")
    deliver(other_me, "me", alive("me"), leave_frames[0])
    assert transitions(other_me) == [("me", MemberTransition.JOINED), ("me", MemberTransition.LEFT)]


def test_a_node_that_has_left_sends_nothing_more() -> None:
    me = node_with("a")
    me.leave(0.0)
    run_timers(me, 2.0)
    deliver(me, "a", Ping(1, "me"), now=3.0)
    assert sent(me, 3.0) == []


# --- probing ---


def first_ping(node: ObjectNode) -> tuple[float, Ping]:
    while (due := node.next_timer()) is not None:
        node.handle_timer(due)
        for _, frame in sent(node, due):
            if isinstance(frame, Ping):
                return due, frame
    raise AssertionError("no ping")


def test_an_acknowledged_probe_raises_no_suspicion() -> None:
    node = node_with("a")
    for _ in range(5):
        at, ping = first_ping(node)
        deliver(node, "a", Ack(ping.sequence), now=at + 0.1)
    assert status_of(node, "a") is Status.ALIVE


def test_an_unacknowledged_probe_tries_indirect_probes_and_a_stream_and_then_suspects() -> None:
    node = node_with("a", "b", "c", "d")
    at, ping = first_ping(node)
    frames = run_timers(node, at + 0.6)
    helpers = [frame for _, frame in frames if isinstance(frame, IndirectPing)]
    assert [frame.target for frame in helpers] == [ping.target] * 3
    (request,) = node.stream_requests(at + 0.6)
    assert isinstance(request.data, StreamMessage)
    assert isinstance(request.data.body, StreamPing)
    run_timers(node, at + 1.01)
    assert status_of(node, ping.target) is Status.SUSPECT


@pytest.mark.parametrize("by", ["helper", "stream"])
def test_a_probe_may_be_acknowledged_by_a_helper_or_over_the_stream(by: str) -> None:
    node = node_with("a", "b", "c", "d")
    at, ping = first_ping(node)
    run_timers(node, at + 0.6)
    if by == "helper":
        deliver(node, "b", Ack(ping.sequence), now=at + 0.8)
    else:
        (request,) = node.stream_requests(at + 0.6)
        node.receive_stream_reply(request.request, StreamMessage(ping.target, 10, StreamAck(request.request)), at + 0.8)
    run_timers(node, at + 1.01)
    assert status_of(node, ping.target) is Status.ALIVE


@pytest.mark.parametrize(("nacks", "score"), [(0, 3), (1, 2), (3, 0), (9, 0)])
def test_missing_nacks_lower_our_health(nacks: int, score: int) -> None:
    node = node_with("a", "b", "c", "d")
    at, ping = first_ping(node)
    run_timers(node, at + 0.6)
    deliver(node, "b", *(Nack(ping.sequence) for _ in range(nacks)), now=at + 0.95)
    run_timers(node, at + 1.01)
    assert node.swim.health.score == score


def test_an_unhealthy_node_probes_more_slowly() -> None:
    node = node_with("a", "b", "c", "d")
    at, _ = first_ping(node)
    run_timers(node, at + 1.01)  # no nacks: three points
    assert node.timers.deadline(("probe", 0)) == pytest.approx(at + 1.0 + 4.0)


def test_a_helper_relays_the_ping_and_the_ack() -> None:
    node = node_with("a", "b")
    deliver(node, "a", IndirectPing(77, "b", address_of("b")), now=1.0)
    ((address, ping),) = sent(node, 1.0)
    assert (address, type(ping)) == (address_of("b"), Ping)
    assert isinstance(ping, Ping)
    deliver(node, "b", Ack(ping.sequence), now=1.2)
    assert sent(node, 1.2) == [(address_of("a"), Ack(77))]


def test_a_helper_without_an_ack_sends_a_nack_at_four_fifths_of_the_timeout() -> None:
    node = node_with("a", "b")
    node.timers.clear()
    deliver(node, "a", IndirectPing(77, "b", address_of("b")), now=1.0)
    sent(node, 1.0)
    assert node.next_timer() == pytest.approx(1.4)
    assert run_timers(node, 1.5) == [(address_of("a"), Nack(77))]
    run_timers(node, 3.0)
    assert not node.swim.probing.prober.relays


def test_a_ping_to_a_suspect_carries_the_suspicion() -> None:
    node = node_with("a")
    deliver(node, "b", Suspect("a", 10, 0, "b"))
    node.rumours.drop("a")
    while (due := node.next_timer()) is not None:
        node.handle_timer(due)
        frames = [frame for _, frame in sent(node, due)]
        if frames and isinstance(frames[0], Ping):
            assert frames[1] == Suspect("a", 10, 0, "me")
            return


def test_only_the_intended_member_acknowledges_a_ping() -> None:
    node = node_with("a")
    deliver(node, "a", Ping(5, "somebody"), Ping(6, "me"))
    assert sent(node) == [(address_of("a"), Ack(6))]


def test_a_stalled_process_suspects_no_member_and_lowers_its_own_health() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=0.0)
    before = node.timers.deadline(("suspicion", "a"))
    at, ping = first_ping(node)
    node.handle_timer(at + 7.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx((before or 0.0) + 6.5, abs=0.6)
    assert node.swim.health.score == 1
    if ping.target != "a":
        assert status_of(node, ping.target) is Status.ALIVE


def test_members_that_ignore_a_state_exchange_are_probed_immediately_and_concurrently() -> None:
    node = node_with("a", "b", "c", "d", "e")
    at, ping = first_ping(node)
    deliver(node, ping.target, Ack(ping.sequence), now=at)
    for name in ("d", "e", "d"):
        node.swim.probing.probe_now(name, at + 0.3)
    pings = [frame for _, frame in sent(node, at + 0.3)]
    assert [frame.target for frame in pings if isinstance(frame, Ping)] == ["d", "e"]


def test_only_a_few_of_many_silent_members_are_probed_outside_the_ring() -> None:
    node = node_with(*"abcdefgh")
    first_ping(node)
    for name in "abcdefgh":
        node.swim.probing.probe_now(name, 1.1)
    assert len([frame for _, frame in sent(node, 1.1) if isinstance(frame, Ping)]) == 3


def test_a_member_we_suspect_is_probed_only_in_ring_order_until_it_responds() -> None:
    node = node_with(*"abcde")
    node.timers.cancel(("probe", 0))
    node.swim.probing.probe_now("a", 1.0)
    (_, ping) = sent(node, 1.0)[0]
    assert isinstance(ping, Ping)
    run_timers(node, 1.6)
    deliver(node, "b", *(Nack(ping.sequence) for _ in range(3)), now=1.9)
    run_timers(node, 2.0)
    assert status_of(node, "a") is Status.SUSPECT
    node.swim.probing.probe_now("a", 2.1)
    assert not node.swim.probing.prober.probes
    deliver(node, "a", alive("a", incarnation=1), now=2.2)
    node.swim.probing.probe_now("a", 2.3)
    assert node.swim.probing.prober.is_probing("a")


def test_a_member_being_probed_is_not_a_helper_for_another_probe() -> None:
    node = node_with("a", "b", "c", "d")
    node.timers.cancel(("probe", 0))
    node.swim.probing.probe_now("a", 1.0)
    node.swim.probing.probe_now("b", 1.0)
    contacted = {(frame.target, address) for address, frame in run_timers(node, 1.6) if isinstance(frame, IndirectPing)}
    assert contacted == {(target, address_of(helper)) for target in "ab" for helper in "cd"}


# --- suspicion ---


def test_an_accused_node_refutes_with_a_higher_incarnation_than_the_accusation() -> None:
    node = node_with("a")
    deliver(node, "a", Suspect("me", 10, 4, "a"))
    assert node.identity.incarnation == 5
    assert node.swim.health.score == 1
    node.outbox.put(address_of("a"))
    assert sent(node) == [(address_of("a"), Alive("me", address_of("me"), 10, 5))]
    deliver(node, "a", Dead("me", 10, 4, "a"))
    assert node.identity.incarnation == 5  # answered before


def test_a_member_that_missed_our_refutation_gets_it_in_the_ack_to_its_ping() -> None:
    node = node_with("a")
    deliver(node, "b", Suspect("me", 10, 0, "b"))
    run_timers(node, 10.0)
    assert "me" not in node.rumours  # its retransmissions are used up
    deliver(node, "a", Ping(7, "me"), Suspect("me", 10, 0, "a"))
    assert (address_of("a"), Alive("me", address_of("me"), 10, 1)) in sent(node)


def test_a_lone_accuser_waits_long_and_two_confirmations_shorten_it() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=0.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx(24.0)
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=1.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx(24.0)
    deliver(node, "c", Suspect("a", 10, 0, "c"), now=1.0)
    deliver(node, "d", Suspect("a", 10, 0, "d"), now=1.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx(4.0)


def test_a_confirmation_is_gossiped_on() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", Suspect("a", 10, 0, "b"))
    node.rumours.drop("a")
    deliver(node, "c", Suspect("a", 10, 0, "c"))
    assert "a" in node.rumours


def test_every_accuser_of_a_suspicion_is_gossiped_because_each_one_counts() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", *(Suspect("a", 10, 0, accuser) for accuser in "bc"))
    node.outbox.put(address_of("d"))
    assert {frame for _, frame in sent(node)} == {Suspect("a", 10, 0, "b"), Suspect("a", 10, 0, "c")}


def test_without_lifeguard_the_wait_is_the_minimum_and_no_nacks_are_sent() -> None:
    node = node_with("a", "b", "c", "d", is_lifeguard_enabled=False)
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=0.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx(4.0)
    deliver(node, "a", Suspect("me", 10, 0, "a"))
    assert node.swim.health.score == 0


def test_an_expired_suspicion_becomes_a_death_and_is_gossiped() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", *(Suspect("a", 10, 0, accuser) for accuser in "bcd"), now=0.0)
    node.timers.cancel(("probe", 0))
    frames = run_timers(node, 4.3)
    assert status_of(node, "a") is Status.DEAD
    assert Dead("a", 10, 0, "me") in [frame for _, frame in frames]


def test_a_refutation_ends_the_suspicion() -> None:
    node = node_with("a", "b")
    deliver(node, "b", Suspect("a", 10, 0, "b"))
    deliver(node, "a", alive("a", incarnation=1))
    assert transitions(node) == [("a", MemberTransition.SUSPECTED), ("a", MemberTransition.RECOVERED)]
    assert node.timers.deadline(("suspicion", "a")) is None


# --- epochs, conflicts, reconnection ---


def test_a_restart_is_noticed_with_its_first_packet() -> None:
    node = node_with("a")
    deliver(node, "b", Dead("a", 10, 3, "b"))
    deliver(node, "a", Ack(1), epoch=11)
    assert transitions(node) == [("a", MemberTransition.DIED), ("a", MemberTransition.RESTARTED)]


ELSEWHERE = ("10.9.9.9", 7946)


def answer_probes(node: ObjectNode, until: float, *silent: str) -> None:
    """Advance time. Every pinged member responds, except the silent ones."""
    while (due := node.next_timer()) is not None and due <= until:
        node.handle_timer(due)
        for _, frame in sent(node, due):
            if isinstance(frame, Ping) and frame.target not in silent:
                deliver(node, frame.target, Ack(frame.sequence), now=due)
            elif isinstance(frame, IndirectPing):
                deliver(node, "b", Nack(frame.sequence), now=due)
        for request in node.stream_requests(due):
            node.stream_failed(request.request)


def address_known(node: ObjectNode, name: str) -> Address:
    member = node.members.get(name)
    assert member is not None
    return member.address


def test_a_responsive_holder_keeps_its_name_and_the_conflict_is_reported_once() -> None:
    node = node_with("a", "b")
    for at in (0.0, 3.0, 6.0):
        deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=at)
        answer_probes(node, at + 2.5)
    assert events(node) == [NameConflict("a", address_of("a"), ELSEWHERE)]
    assert (status_of(node, "a"), address_known(node, "a")) == (Status.ALIVE, address_of("a"))
    assert not len(node.swim.contenders)


def test_a_claim_to_a_name_without_a_later_epoch_is_an_immediate_conflict() -> None:
    node = node_with("a")
    deliver(node, "b", Alive("a", ELSEWHERE, 10, 7))
    assert events(node) == [NameConflict("a", address_of("a"), ELSEWHERE)]


def test_a_moved_member_is_accepted_once_its_old_address_fails_a_probe() -> None:
    node = node_with("a", "b")
    deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=0.5)
    answer_probes(node, 0.5 + LAN.probe_interval_s + 0.1, "a")
    assert transitions(node) == [("a", MemberTransition.SUSPECTED), ("a", MemberTransition.DIED), ("a", MemberTransition.RESTARTED)]
    assert (status_of(node, "a"), address_known(node, "a")) == (Status.ALIVE, ELSEWHERE)


def test_a_moved_member_is_accepted_immediately_if_its_old_address_already_failed_a_probe() -> None:
    node = node_with("a", "b")
    answer_probes(node, 3.5, "a")
    assert status_of(node, "a") is Status.SUSPECT
    events(node)
    deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=3.6)
    assert transitions(node) == [("a", MemberTransition.DIED), ("a", MemberTransition.RESTARTED)]


def test_others_suspicions_of_a_holder_do_not_give_its_name_away() -> None:
    node = node_with("a", "b")
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=0.0)
    deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=0.1)
    assert (status_of(node, "a"), address_known(node, "a")) == (Status.SUSPECT, address_of("a"))
    deliver(node, "a", alive("a", incarnation=1), now=0.2)
    assert events(node)[-1] == NameConflict("a", address_of("a"), ELSEWHERE)
    assert address_known(node, "a") == address_of("a")


def test_an_unhealthy_node_reassigns_no_name_until_its_holder_is_dead() -> None:
    node = node_with("a")
    for _ in range(3):
        node.swim.health.was_late()
    deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=0.5)
    run_timers(node, 6.0)  # the one probe of ours that lasts (1 + 3) s is not answered
    assert (status_of(node, "a"), address_known(node, "a")) == (Status.SUSPECT, address_of("a"))
    deliver(node, "b", Dead("a", 10, 0, "b"), now=6.0)
    assert (status_of(node, "a"), address_known(node, "a")) == (Status.ALIVE, ELSEWHERE)


def test_a_later_epoch_packet_from_a_new_address_triggers_a_query_to_that_address() -> None:
    node = node_with("a", "b")
    for at in (0.1, 0.2):
        node.receive_datagram(Packet("a", 99, ()), ELSEWHERE, at)
    [request] = node.stream_requests(0.2)  # at most one a second
    assert request.address == ELSEWHERE
    mover = MemberEntry("a", ELSEWHERE, 99, 0, Status.ALIVE)
    node.receive_stream_reply(request.request, StreamMessage("a", 99, PushPullReply(request.request, (mover,), (), (), ())), 0.3)
    answer_probes(node, 0.3 + LAN.probe_interval_s + 0.1, "a")
    assert address_known(node, "a") == ELSEWHERE


def test_a_duplicate_of_a_name_is_not_queried_repeatedly() -> None:
    node = node_with("a", "b")
    deliver(node, "b", Alive("a", ELSEWHERE, 99, 0), now=0.0)
    answer_probes(node, 2.5)
    node.receive_datagram(Packet("a", 99, ()), ELSEWHERE, 3.0)
    assert not node.stream_requests(3.0)


def test_of_several_claimants_to_a_name_the_latest_epoch_is_admitted() -> None:
    node = node_with("a", "b")
    for epoch in (50, 99, 70):
        deliver(node, "b", Alive("a", (f"10.9.9.{epoch}", 7946), epoch, 0))
    deliver(node, "b", Dead("a", 10, 0, "b"))
    assert address_known(node, "a") == ("10.9.9.99", 7946)


def test_both_holders_of_one_name_learn_of_the_conflict() -> None:
    first = make_node("same", epoch=10)
    second = make_node("same", epoch=20, address=("10.9.9.9", 7946))
    second.join([first.config.address], 0.0)
    second.handle_timer(0.0)
    exchange(second, first, 0.0)
    assert events(first) == [NameConflict("same", ("10.9.9.9", 7946), first.config.address)]
    assert events(second) == [NameConflict("same", first.config.address, ("10.9.9.9", 7946))]


def test_a_node_whose_clock_went_back_takes_a_later_epoch() -> None:
    node = make_node("me", epoch=10)
    deliver(node, "a", Alive("me", address_of("me"), 50, 3))
    assert node.identity.epoch > 50
    assert EpochRaised(node.identity.epoch) in events(node)


def test_two_restarts_that_supersede_the_same_epoch_get_different_epochs() -> None:
    """The second does not know the first, which wrote records. With the same epoch, those would be mistaken for its own."""
    restarts = [make_node("me", epoch=epoch, seed=epoch) for epoch in (10, 3)]
    for node in restarts:
        deliver(node, "a", Alive("me", address_of("me"), 50, 3))
    assert restarts[0].identity.member_id != restarts[1].identity.member_id


def test_a_restarted_node_keeps_what_it_has_published() -> None:
    node = make_node("me", epoch=10, state=STATE)
    node.publish_keys({"zone": b"north"}, 0.0)
    node.publish_load(Load(queue_depth=2), 0.0)
    deliver(node, "a", Alive("me", address_of("me"), 50, 3))
    assert node.keys_of("me") == {"zone": b"north"}
    assert node.state.hot.get(node.identity.member_id) is not None
    assert node.state.hot.get(member_id_of("me", 10)) is None


def test_of_two_nodes_with_one_member_id_the_younger_takes_a_new_epoch() -> None:
    node = make_node("me", epoch=20)
    node.identity.member_id = member_id_of("a", 10)
    node.state.cold[node.identity.member_id] = node.state.cold.pop(member_id_of("me", 20))
    deliver(node, "a", alive("a", epoch=10))
    assert node.identity.epoch > 20


def test_a_node_declared_dead_under_a_later_epoch_learns_of_it() -> None:
    swim = replace(LAN, prune_left_after_s=1.0)
    node = make_node("me", swim=swim)
    deliver(node, "a", alive("a", epoch=50), Left("a", 50, 0))
    run_timers(node, 3.0)
    assert node.members.get("a") is None
    old = make_node("a", epoch=10)
    old.join([node.config.address], 3.0)
    old.handle_timer(3.0)
    exchange(old, node, 3.0)
    assert old.identity.epoch > 50


def test_a_remote_death_is_taken_as_a_suspicion() -> None:
    node = node_with("a", "b")
    rows = (MemberEntry("a", address_of("a"), 10, 0, Status.DEAD), MemberEntry("zed", address_of("z"), 10, 0, Status.DEAD))
    node.receive_stream(StreamMessage("b", 10, PushPull(1, rows, (), ())), 0.0)
    assert status_of(node, "a") is Status.SUSPECT
    assert node.members.get("zed") is None


def test_a_second_hand_report_confirms_no_suspicion() -> None:
    node = node_with("a", "b", "c", "d")
    deliver(node, "b", Suspect("a", 10, 0, "b"), now=0.0)
    row = MemberEntry("a", address_of("a"), 10, 0, Status.SUSPECT)
    for sender in ("c", "d"):
        node.receive_stream(StreamMessage(sender, 10, PushPull(1, (row,), (), ())), 0.0)
    assert node.timers.deadline(("suspicion", "a")) == pytest.approx(24.0)


def test_dead_members_are_contacted_so_a_healed_partition_needs_no_operator() -> None:
    one, two = make_node("one"), make_node("two")
    deliver(one, "two", alive("two"), Dead("two", 10, 0, "x"))
    deliver(two, "one", alive("one"), Dead("one", 10, 0, "x"))
    at = 0.0
    while status_of(one, "two") is Status.DEAD and at < 300.0:
        at = one.next_timer() or at
        one.handle_timer(at)
        exchange(one, two, at)
    assert status_of(one, "two") is Status.ALIVE  # its refutation came with its answer
    assert status_of(two, "one") is Status.DEAD  # ours is on its way
    one.outbox.put(address_of("two"))
    for datagram in one.datagrams_to_send(at):
        two.receive_datagram(datagram.data, address_of("one"), at)
    assert status_of(two, "one") is Status.ALIVE


def test_the_recently_dead_are_gossiped_to() -> None:
    node = node_with("a")
    deliver(node, "a", Dead("a", 10, 0, "b"), now=0.0)
    assert address_of("a") in [address for address, _ in run_timers(node, 1.0)]
    run_timers(node, 31.0)
    deliver(node, "z", alive("q"), Dead("q", 10, 0, "b"), now=31.0)
    late = [address for address, _ in run_timers(node, 32.0)]
    assert address_of("q") in late
    assert address_of("a") not in late


# --- state ---


def records_of(count: int) -> tuple[tuple[Alive, ...], tuple[HotRecord, ...]]:
    updates = tuple(Alive(f"n{i}", ("10.2.0.1", i), 10, 0) for i in range(count))
    return updates, tuple(HotRecord(member_id_of(f"n{i}", 10), 1 + i, i, 0, 0) for i in range(count))


def test_a_digest_gets_newer_entries_and_requests_for_missing_ones() -> None:
    node = node_with("a", "b", "c", state=STATE)
    a, b, c = (member_id_of(name, 10) for name in "abc")
    deliver(node, "c", HotRecords((HotRecord(a, 5, 1, 1, 1), HotRecord(b, 7, 1, 1, 1))))
    node.outbox.flush(0)
    deliver(node, "c", digest_of([(a, 4, 0), (b, 9, 2), (c, 3, 0)]))
    frames = [frame for _, frame in sent(node)]
    assert frames == [HotRecords((HotRecord(a, 5, 1, 1, 1),)), Want((b, c), ((b, 0),))]
    deliver(node, "c", Want((a,), ()))
    assert [frame for _, frame in sent(node)] == [HotRecords((HotRecord(a, 5, 1, 1, 1),))]


def test_a_digest_without_differences_still_gets_a_response() -> None:
    node = node_with("a", state=STATE)
    deliver(node, "a", digest_of(()))
    assert sent(node) == [(address_of("a"), HotRecords(()))]


def test_records_and_deltas_of_unknown_members_are_dropped_and_counted() -> None:
    node = node_with("a", state=STATE)
    deliver(node, "a", HotRecords((HotRecord(1, 1, 1, 1, 1),)), ColdDelta(1, 0, 1, 0, True, ()))
    assert node.counters["records_of_strangers"] == node.counters["deltas_of_strangers"] == 1
    assert len(node.state.hot) == 0


def test_a_dead_members_state_is_forgotten() -> None:
    node = node_with("a", state=STATE)
    member_id = member_id_of("a", 10)
    deliver(node, "a", HotRecords((HotRecord(member_id, 5, 1, 1, 1),)))
    deliver(node, "b", Dead("a", 10, 0, "b"))
    assert len(node.state.hot) == 0
    assert node.load_of("a", 0.0) is None


def test_an_ack_carries_our_own_load() -> None:
    node = node_with("a", state=STATE)
    node.publish_load(Load(queue_depth=9), 0.0)
    node.outbox.flush(0)
    deliver(node, "a", Ping(6, "me"))
    (_, ack), (_, stamp) = sent(node)
    assert ack == Ack(6)
    assert isinstance(stamp, HotRecords)
    assert stamp.records[0].queue_depth == 9


@pytest.mark.parametrize(("others", "spent_bytes", "recipients"), [(19, 0, 19), (39, 0, 10), (99, 0, 6), (19, 10_000, 6)])
def test_a_small_cluster_pushes_a_load_change_to_all_members_while_the_byte_budget_allows(
    others: int, spent_bytes: int, recipients: int
) -> None:
    node = make_node("me", state=STATE)
    updates, _ = records_of(others)
    deliver(node, updates[0].name, *updates)
    node.outbox.flush(0)
    node.rate_limiter.spend(spent_bytes)
    node.publish_load(Load(queue_depth=9), 0.0)
    assert sum(isinstance(frame, HotRecords) for _, frame in sent(node)) == recipients


@pytest.mark.parametrize(("count", "is_pushing"), [(100, False), (140, False), (160, True), (400, True)])
def test_full_digests_are_sent_while_they_fit_and_the_freshest_records_are_pushed_beyond_that(count: int, is_pushing: bool) -> None:  # noqa: FBT001 - a case of the table
    node = make_node("me", state=STATE)
    updates, records = records_of(count)
    for update in updates:
        node.swim.receive_update(update, 0.0)
        node.rumours.drop(update.name)
    node.state.receive_records([record._replace(version=1) for record in records], 0.0)
    node.state.receive_records(records, 10.0)
    node.state.round(11.0)
    packets = [d.data for d in node.datagrams_to_send(11.0) if isinstance(d.data, Packet)]
    digests = [frame for packet in packets for frame in packet.frames if isinstance(frame, Digest)]
    pushes = [f.records for packet in packets for f in packet.frames if isinstance(f, HotRecords) and len(f.records) > 1]
    assert bool(pushes) is is_pushing
    assert len(digests) == (1 if is_pushing else 2)
    assert entries_in(digests[0]) == count + 1 or is_pushing
    if is_pushing:
        assert entries_in(digests[0]) >= 140
        assert all(len(records) == min(90, count) for records in pushes)
        assert pushes[0][0].version >= count - 90  # the freshest


def test_every_state_packet_reserves_space_for_membership() -> None:
    bounds = Bounds()
    node = make_node("me", state=STATE)
    updates, records = records_of(300)
    for update in updates:
        node.swim.receive_update(update, 0.0)
    node.state.receive_records(records, 0.0)
    deliver(node, "n1", digest_of((r.member_id, 0, 0) for r in records[:140]))
    node.state.round(1.0)
    packets = [d.data for d in node.datagrams_to_send(1.0) if isinstance(d.data, Packet)]
    assert len(packets) >= 3
    for packet in packets:
        assert sum(isinstance(frame, Alive) for frame in packet.frames) >= 4
        assert sum(map(frame_size, packet.frames)) <= bounds.datagram_bytes - 40


def test_new_records_are_one_event() -> None:
    node = node_with("a", "b", state=STATE)
    deliver(node, "a", HotRecords((HotRecord(member_id_of("a", 10), 5, 1, 1, 1), HotRecord(member_id_of("b", 10), 5, 1, 1, 1))))
    assert events(node) == [HotChanged(("a", "b"))]


# --- hostile peers ---


def test_invented_members_fill_the_table_and_no_more() -> None:
    bounds = Bounds(members=50, tombstones=20, rumours=30, events=40, conflicts=5)
    node = make_node("me", bounds=bounds)
    for i in range(2_000):
        deliver(node, "liar", Alive(f"x{i}", ("10.3.0.1", i % 65536), 1, 0))
        deliver(node, "liar", Dead(f"x{i - 1}", 1, 0, "liar"), Alive(f"x{i}", ("10.3.0.2", i % 65536), 2, 0))
    assert len(node.members) == 50
    assert len(node.rumours) <= 30
    assert node.members.tombstones() <= 20
    assert len(node.swim._conflicts) <= 5
    assert len(node.swim.contenders) <= 5
    assert len(events(node)) == 40
    assert node.counters["events_lost"] > 0


def test_relays_are_bounded() -> None:
    node = make_node("me", bounds=Bounds(relays=10))
    deliver(node, "a", *(IndirectPing(i, "b", address_of("b")) for i in range(100)))
    assert len(node.swim.probing.prober.relays) == 10
    assert node.counters["relays_full"] == 90


def test_unsolicited_responses_are_ignored() -> None:
    node = node_with("a")
    deliver(node, "a", Ack(123), Nack(123))
    node.receive_stream_reply(99, StreamMessage("a", 10, PushPullReply(99, (), (), (), ())), 0.0)
    assert node.receive_stream(StreamMessage("a", 10, StreamAck(3)), 0.0) is None
    assert node.counters["streams_unexpected"] == 1


def test_the_node_is_distinguished_from_other_members() -> None:
    node = node_with("a")
    deliver(node, "me", Ping(1, "me"))
    assert sent(node) == []
    assert node.counters["packets_of_my_name"] == 1


def test_a_reported_death_emits_a_member_change() -> None:
    node = node_with("a", "b")
    deliver(node, "b", Dead("a", 10, 0, "b"))
    assert [e for e in events(node) if isinstance(e, MemberChanged)]
