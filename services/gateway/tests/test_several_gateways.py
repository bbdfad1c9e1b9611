"""Gateways share stored responses and tenants' limits through real coordinators and sidecars. A stand-in cluster runs the requests."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import httpx
import pytest
from client_peers import WorkerScript
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

from roost.client import RoostClient
from roost.cluster.errors import NoWorkers, TenantLimit
from roost.coordinator.app import coordinator
from roost.coordinator.settings import CoordinatorSettings
from roost.gateway.peers import links, tenant_limits
from roost.gateway.peers.response_store import BODY, CONVERSATION, ITEM, ResponseStore, ResponseStoreLimits, StoredResponse
from roost.gateway.peers.responses import HolderUnreachable, SharedResponses
from roost.gossip.app import sidecar
from roost.gossip.settings import GossipSettings
from roost.infra.auth.roles import Role
from roost.infra.auth.tenants import Tenants
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.tls import TlsFiles
from roost.v1.gateway_hub_pb2 import PeerQuery

STORED = StoredResponse(b"body", b"conversation", {"i": b"item"})


@pytest.fixture(autouse=True)
def patient_calls(monkeypatch):
    monkeypatch.setattr(links, "RETRY_S", 0.05)
    monkeypatch.setattr(links, "QUERY_TIMEOUT_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(links, "SILENCE_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(tenant_limits, "CLAIM_TIMEOUT_S", HANG_TIMEOUT_S)


def hub(port=0, **settings):
    return coordinator(CoordinatorSettings(port=port, metrics_port=0, **settings))


async def until(condition):
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Peer:
    """The sharing parts of a gateway."""

    def __init__(self, *ports, tls=None, **limits):
        tenants = Tenants(None)
        tenants.distribute({"shop": limits})
        self.links = links.HubLinks([f"127.0.0.1:{port}" for port in ports], tls)
        self.limits = tenant_limits.SharedLimits(tenants, self.links)
        self.responses = SharedResponses(ResponseStore(ResponseStoreLimits(), time.monotonic), self.links, 0.0)

    def running(self):
        return self.links.running(self.responses.answer, self.limits.follow_coordinator)

    async def read(self, tenant, part, name):
        return (await self.responses.read(tenant, part, [name], lambda _: None)).get(name)

    async def admits(self, tenant="shop"):
        try:
            async with self.limits.serving(tenant, is_background=False):
                return True
        except TenantLimit:
            return False


@asynccontextmanager
async def linked(a, b):
    async with a.running(), b.running():
        await until(lambda: all(each.links.peers and each.links.reaches_all for each in (a, b)))
        yield a, b


@asynccontextmanager
async def gateway_client(cluster, hub_port, **settings):
    async with (
        gateway_for(f"roost://{cluster.scheduler.address}/127.0.0.1:{hub_port}", patience_s=HANG_TIMEOUT_S, **settings) as running,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{running.http_port}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http,
    ):
        assert (await http.get("/responses/unknown")).status_code == 404  # waits for the link
        yield http


def respond(http, text, **fields):
    return http.post("/responses", json={"model": "tiny", "input": text, **fields})


async def test_a_long_conversation_continues_at_any_gateway_and_outlasts_its_own(cluster):
    worker = await cluster.add_worker("a", WorkerScript(tokens=("Hi",)))
    long = " ".join(map(str, range(400_000)))  # more than one message to a hub may hold
    async with hub() as running, gateway_client(cluster, running.port) as staying:
        async with gateway_client(cluster, running.port) as leaving:
            first = (await respond(staying, long)).json()
            assert (await leaving.get(f"/responses/{first['id']}")).json() == first
            reference = {"type": "item_reference", "id": first["output"][0]["id"]}
            question = {"role": "user", "content": "2"}
            second = (await respond(leaving, [question, reference], previous_response_id=first["id"])).json()
            assert (await leaving.delete(f"/responses/{first['id']}")).status_code == 200
        assert (await staying.get(f"/responses/{first['id']}")).status_code == 404
        await respond(staying, "3", previous_response_id=second["id"])
    assert [message.content for message in worker.calls[-1].prompt.messages] == [long, "Hi", "2", "Hi", "Hi", "3"]


async def test_stored_context_counts_as_request_memory(cluster):
    await cluster.add_worker("a", WorkerScript(), WorkerScript(hangs_after=1))
    async with hub() as running, gateway_client(cluster, running.port, request_memory=1_000_000) as http:
        previous = (await respond(http, "x" * 150_000)).json()["id"]
        body = {"model": "tiny", "input": "2", "previous_response_id": previous, "stream": True}
        async with http.stream("POST", "/responses", json=body) as held, http.stream("POST", "/responses", json=body) as rejected:
            assert (held.status_code, rejected.status_code) == (200, 429)


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_only_its_tenant_finds_a_response_and_only_through_a_gateway(tmp_path, server_tls, front):
    tokens = {role: new_token() for role in (Role.GATEWAY, Role.CLIENT)}
    files = {role.value: token for role, token in tokens.items()}
    files["tokens"] = "\n".join(line_for(token, role, role.value) for role, token in tokens.items())
    for name, text in files.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text)
    as_gateway, as_client = (TlsFiles(None, None, authority=tmp_path / "authority.pem", token=tmp_path / role.value) for role in tokens)
    async with (
        hub(tokens=tmp_path / "tokens", front=front, **server_tls) as running,
        linked(Peer(running.port, tls=as_gateway), Peer(running.port, tls=as_gateway)) as (a, b),
    ):
        a.responses.local.put("shop", "r", STORED)
        assert not await b.responses.delete("other", "r")
        for part, name in ((BODY, "r"), (CONVERSATION, "r"), (ITEM, "i")):
            assert await b.read("shop", part, name) == part.encode()
            assert await b.read("other", part, name) is None
        client = Peer(running.port, tls=as_client)
        async with client.running():
            await until(lambda: client.links.reaches_all)
            assert await client.read("shop", BODY, "r") is None


async def test_gateways_of_different_sidecars_meet():
    ports = {"port": 0, "grpc_port": 0, "metrics_port": 0}
    async with (
        sidecar(GossipSettings(node_id="a", **ports)) as first,
        sidecar(GossipSettings(node_id="b", seeds=f"127.0.0.1:{first.port}", **ports)) as second,
        linked(Peer(first.grpc_port), Peer(second.grpc_port)) as (a, b),
    ):
        a.responses.local.put("", "r", STORED)
        assert await b.read("", BODY, "r") == STORED.body


@pytest.mark.parametrize(("part", "name", "stays"), [(ITEM, "i", True), (CONVERSATION, "r", True), (BODY, "r", False)])
def test_a_response_stays_while_a_chat_builds_on_it(part, name, stays):
    minute = 0
    store = ResponseStore(ResponseStoreLimits(), lambda: 60.0 * minute)
    store.put("", "r", STORED)
    store.put("", "unused", StoredResponse(b"", b"", {}))
    for minute in (40, 80, 120):
        assert bool(store.find("", part, [name])) == (stays or minute < 60)
    assert not store.find("", BODY, ["unused"])
    minute = 181
    assert not store.find("", part, [name])


async def test_a_response_that_is_deleted_during_its_hand_over_does_not_come_back():
    async with hub() as running, linked(Peer(running.port), Peer(running.port)) as (leaving, heir):
        leaving.responses.local.put("", "r", STORED)
        await heir.responses.answer("", PeerQuery(delete="r"))  # the holder has yet to get the same call
        await leaving.responses.hand_over()
        assert not heir.responses.local.find("", BODY, ["r"])


async def test_a_hand_over_outlasts_a_restart_of_the_hub(monkeypatch):
    monkeypatch.setattr(links, "REJOIN_S", HANG_TIMEOUT_S)
    async with AsyncExitStack() as hubs:
        port = (await hubs.enter_async_context(hub())).port
        async with linked(Peer(port), Peer(port)) as (leaving, heir):
            adopt, is_adopting = heir.responses._adopt, asyncio.Event()

            async def adopt_late(*arguments):
                if not is_adopting.is_set():
                    is_adopting.set()
                    await asyncio.Event().wait()
                return await adopt(*arguments)

            monkeypatch.setattr(heir.responses, "_adopt", adopt_late)
            leaving.responses.local.put("", "r", STORED)
            handing_over = asyncio.create_task(leaving.responses.hand_over())
            await is_adopting.wait()
            await hubs.aclose()
            await hubs.enter_async_context(hub(port))
            await handing_over
            assert heir.responses.local.find("", BODY, ["r"])


async def test_a_rate_holds_for_all_gateways():
    async with hub() as running, linked(*(Peer(running.port, requests_per_s=0.001) for _ in "ab")) as (a, b):
        assert [await a.admits(), await b.admits(), await b.admits("other")] == [True, False, True]


async def test_a_lost_gateway_frees_its_slots():
    async with hub() as running, AsyncExitStack() as stack:
        a, b = Peer(running.port, at_once=1), Peer(running.port, at_once=1)
        await stack.enter_async_context(b.running())
        async with a.running():
            await until(lambda: a.links.peers and b.links.peers)
            await stack.enter_async_context(a.limits.serving("shop", is_background=False))
            assert not await b.admits()
        await until(lambda: not b.links.peers)
        assert await b.admits()


async def test_the_next_coordinator_counts_what_runs_and_without_any_each_gateway_does():
    async with AsyncExitStack() as older, AsyncExitStack() as newer:
        ports = [(await stack.enter_async_context(hub())).port for stack in (older, newer)]
        async with linked(Peer(*ports, at_once=1), Peer(*reversed(ports), at_once=1)) as (a, b):
            a.responses.local.put("shop", "r", STORED)
            assert [await a.admits(), await b.admits()] == [True, True]
            async with a.limits.serving("shop", is_background=False):
                assert not await b.admits()
                before = a.links.coordinator, b.links.coordinator
                await older.aclose()
                await until(lambda: a.links.coordinator not in before and b.links.coordinator not in before)
                assert await b.read("shop", BODY, "r")  # its reply follows the slot on the same stream
                assert not await b.admits()
                await newer.aclose()
                await until(lambda: not b.links.peers)
                assert [await a.admits(), await b.admits()] == [False, True]
                with pytest.raises(HolderUnreachable):
                    await b.read("shop", BODY, "r")


async def test_a_caller_without_a_tenant_is_counted_once(tmp_path):
    (tmp_path / "tenants.toml").write_text("[others]\nrequests_per_s = 0.001\n")
    async with hub(tenants=tmp_path / "tenants.toml") as running, linked(Peer(running.port), Peer(running.port)) as (a, _):
        a.limits.tenants.distribute({"others": {"requests_per_s": 0.001}})
        assert [await a.admits(""), await a.admits("")] == [True, False]
        async with RoostClient(f"127.0.0.1:{running.port}") as client:
            with pytest.raises(NoWorkers):
                await client.schedule("m")


async def test_a_raised_rate_applies_at_once():
    async with hub() as running, linked(Peer(running.port, requests_per_s=1e-6), Peer(running.port, requests_per_s=100)) as (a, b):
        assert [await a.admits(), await b.admits()] == [True, True]


async def test_a_stopping_gateway_divides_its_responses_and_replaces_none():
    async with hub() as running, linked(Peer(running.port), Peer(running.port)) as heirs:
        leaving = Peer(running.port)
        for heir in heirs:
            heir.responses.local.put("", "0", STORED)
        for number in range(30):
            leaving.responses.local.put("", str(number), StoredResponse(b"other", b"%d" % number, {}))
        async with leaving.running():
            await until(lambda: all(len(each.links.peers) == 2 for each in (leaving, *heirs)))
            await leaving.responses.hand_over()
        counts = [len(list(heir.responses.local.newest_first())) for heir in heirs]
        assert (sum(counts), min(counts) > 5) == (31, True)
        assert [await heir.read("", BODY, "0") for heir in heirs] == [STORED.body] * 2


async def test_a_response_that_moves_while_it_is_read_is_found_again():
    def move(_):
        if a.responses.local.delete("", "r"):
            c.responses.local.put("", "r", STORED)

    async with hub() as running, linked(Peer(running.port), Peer(running.port)) as (a, b), (c := Peer(running.port)).running():
        await until(lambda: len(b.links.peers) == 2)
        a.responses.local.put("", "r", STORED)
        assert await b.responses.read("", BODY, ["r"], move) == {"r": STORED.body}


async def test_a_gateway_that_has_reached_no_scheduler_does_not_say_that_a_response_is_unknown():
    alone = Peer(free_port())
    async with alone.running():
        await alone.links.changed()
        with pytest.raises(HolderUnreachable):
            await alone.read("", BODY, "r")


async def test_a_lone_turn_is_admitted_whatever_its_stored_context(cluster):
    await cluster.add_worker("a", WorkerScript())
    async with hub() as running, gateway_client(cluster, running.port, request_memory=1_000_000) as http:
        previous = (await respond(http, "x" * 250_000)).json()["id"]
        assert (await respond(http, "2", previous_response_id=previous)).status_code == 200


async def test_a_deletion_that_is_repeated_through_a_second_hub_succeeds():
    holder = SharedResponses(ResponseStore(ResponseStoreLimits(), time.monotonic), links.HubLinks(), 0.0)
    holder.local.put("shop", "r", STORED)

    async def call_twice(peer, query):
        await holder.answer(peer, query)  # this reply comes too late
        return await holder.answer(peer, query)

    hubs = SimpleNamespace(peers={"holder"}, reaches_all=True, call=call_twice)
    caller = SharedResponses(ResponseStore(ResponseStoreLimits(), time.monotonic), hubs, 0.0)
    assert [await caller.delete("shop", "r"), await caller.delete("shop", "r")] == [True, False]
