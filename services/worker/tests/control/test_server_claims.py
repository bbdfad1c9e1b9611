"""The rules that give a server one owner, and the identity of a server."""

import pytest

from roost.worker.control.servers.server_claims import UNCONTESTED_S, UNLISTED_S, OwnerElection, PeerSurvey, WorkerClaim
from roost.worker.control.servers.server_identity import WorkerLocation, locate_worker, resolve_host, server_identity

SERVER = "server"
POD_A, POD_B = WorkerLocation("boot-1", "10.0.0.1"), WorkerLocation("boot-1", "10.0.0.2")
OTHER_HOST = WorkerLocation("boot-2", "10.0.1.1")


def check(contest, now, *, peers=None, live=("a", "b"), dead=(), wall=None):
    claims = {name: {SERVER: claim} if claim else {} for name, claim in (peers or {}).items()}
    contest.update(SERVER, PeerSurvey(claims, set(live), set(dead)), now, now if wall is None else wall)


@pytest.fixture
def waiting():
    contest = OwnerElection("b")
    check(contest, 100, peers={"a": WorkerClaim("a", 0, 0, is_confirmed=True)})
    assert (contest.owner, contest.claim) == ("a", None)
    return contest


def test_a_newcomer_yields_to_any_claim_however_early_its_own_clock_is():
    contest = OwnerElection("a")
    check(contest, 100, peers={"b": WorkerClaim("b", 99.9, 5000)}, wall=0)
    assert (contest.owner, contest.claim) == ("b", None)


@pytest.mark.parametrize(
    ("better", "worse"),
    [
        (WorkerClaim("z", 99, 5000, is_confirmed=True), WorkerClaim("a", 98, 0)),
        (WorkerClaim("z", 0, 5000, is_confirmed=True), WorkerClaim("a", 60, 0, is_confirmed=True)),
        (WorkerClaim("z", 0.2, 10), WorkerClaim("a", 0, 11)),
        (WorkerClaim("a", 0.2, 10), WorkerClaim("z", 0, 10)),
    ],
    ids=["confirmed", "older despite its clock", "earlier", "by name"],
)
def test_exactly_one_of_two_claims_outranks_the_other(better, worse):
    assert better.outranks(worse)
    assert not worse.outranks(better)


def test_of_two_workers_that_take_over_together_only_one_ever_owns_the_server():
    contests = {name: OwnerElection(name) for name in "bc"}
    for contest in contests.values():
        check(contest, 100, peers={"a": WorkerClaim("a", 0, 0)}, live="abc")
        check(contest, 115, live="bc", dead="a")
        assert contest.owner == "a"
    claims = {name: contest.claim for name, contest in contests.items()}
    check(contests["b"], 116, peers={"c": claims["c"]}, live="bc")
    check(contests["c"], 116, peers={"b": claims["b"]}, live="bc")
    assert [contest.owner for contest in contests.values()] == ["", "b"]
    assert contests["c"].claim is None


def test_an_unreachable_owner_or_scheduler_changes_nothing(waiting):
    for now in (200, 2000):
        check(waiting, now)
        waiting.update(SERVER, None, now, now)
    assert (waiting.owner, waiting.claim) == ("a", None)


def test_an_owner_that_the_scheduler_calls_dead_keeps_the_server_while_it_responds(waiting):
    check(waiting, 200, peers={"a": WorkerClaim("a", 0, 0)}, live="b", dead="a")
    assert (waiting.owner, waiting.claim) == ("a", None)


def test_an_owner_that_a_restarted_scheduler_does_not_list_is_replaced_only_after_a_delay(waiting):
    check(waiting, 200, live="b")
    assert waiting.claim is None
    check(waiting, 200 + UNLISTED_S, live="b")
    assert waiting.claim is not None


def test_a_server_that_its_owner_gave_up_is_taken_over(waiting):
    check(waiting, 200, peers={"a": None})
    check(waiting, 201, peers={"a": None})
    assert waiting.owner == ""


@pytest.mark.parametrize(("peers", "is_confirmed"), [({"a": None}, True), ({}, False)])
def test_a_claim_is_confirmed_early_only_if_every_peer_responded(peers, is_confirmed):
    contest = OwnerElection("b")
    for now in (0, 1, 4):
        check(contest, now, peers=peers)
    assert contest.claim.is_confirmed is is_confirmed
    check(contest, UNCONTESTED_S, peers=peers)
    assert contest.claim.is_confirmed


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (("http://gpu:80", "10.9.9.9", POD_A), ("http://user:secret@10.9.9.9/", "10.9.9.9", OTHER_HOST), True),
        (("http://gpu:1", "10.9.9.9", POD_A), ("http://gpu:2", "10.9.9.9", POD_A), False),
        (("http://gpu/a", "10.9.9.9", POD_A), ("http://gpu/b", "10.9.9.9", POD_A), False),
        (("http://localhost:1", "127.0.0.1", POD_A), ("http://localhost:1", "127.0.0.1", POD_B), False),
        (("http://localhost:1", "127.0.0.1", POD_A), ("http://10.0.0.1:1", "10.0.0.1", OTHER_HOST), True),
        (("http://host.docker.internal:1", "192.168.65.2", POD_A), ("http://172.17.0.1:1", "172.17.0.1", POD_B), True),
        (("http://host.containers.internal:1", "", POD_A), ("http://host.containers.internal:1", "", OTHER_HOST), False),
        (("http://gateway:1", "172.17.0.1", POD_A), ("http://gateway:1", "172.17.0.1", OTHER_HOST), False),
    ],
)
def test_two_addresses_have_one_identity_exactly_if_they_are_one_server(one, other, is_same):
    assert (server_identity(*one) == server_identity(*other)) is is_same


async def test_a_forwarded_address_does_not_name_the_workers_loopback_interface():
    assert await locate_worker("192.0.2.1:9100") == await locate_worker("127.0.0.1:9100")
    assert await resolve_host("http://localhost:1") == "127.0.0.1"
