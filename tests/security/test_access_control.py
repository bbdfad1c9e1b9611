"""Revocation, tenant privacy, operators behind a gateway and role-less certificates, in a cluster of real processes."""

import asyncio
import json
import re
import subprocess
import time
from contextlib import ExitStack, aclosing
from dataclasses import replace

import grpc
import pytest
from certificates import NEEDS_OPENSSL, identity_certificate
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, wait_until

from roost.client import GenerationInterrupted
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.flow.stream_events import Resumed
from roost.gateway.text_client import TextClient, Token
from roost.infra.auth.tokens import new_token
from roost.infra.config_reload import RELOAD_INTERVAL_S
from roost.infra.rpc.channels import open_channel
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2, open_inference_pb2, open_inference_pb2_grpc, scheduler_pb2_grpc

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL, pytest.mark.xdist_group("access-control")]
FLAG = "--allow-roleless-certificates"


@pytest.fixture(scope="module", params=["native", "grpc"])
def running(tmp_path_factory, request):
    front = f"--front={request.param}"
    with ExitStack() as cleanup:
        cluster = Cluster(tmp_path_factory.mktemp("access"), cleanup)
        files = (front, "--tokens=tokens", "--tenants=tenants")
        cluster.start("coordinator", "--models=models.toml", "--audit-log=audit", *files, *cluster.tls_flags("coordinator"))
        cluster.start_worker(front, "--tokens=tokens", *cluster.tls_flags("worker"))
        cluster.start_gateway("--metrics-tls", *files, *cluster.tls_flags("gateway")[:2])
        wait_until(lambda: "coordinator_connected" in cluster.log("worker"))
        yield cluster


@pytest.fixture
def cluster(running):
    yield running
    running.reset_files()
    time.sleep(RELOAD_INTERVAL_S)  # each port of a process reads the files by itself, at its first call after this interval


async def call_gateway(cluster, method, request, user):
    tls = replace(cluster.tls(user=user), certificate=None, key=None)
    async with open_channel(cluster.address("gateway"), tls=tls) as channel:
        call = getattr(open_inference_pb2_grpc.GRPCInferenceServiceStub(channel), method)(request, timeout=HANG_TIMEOUT_S)
        return await call.code()


async def test_an_operator_loads_unloads_and_explains_through_a_gateway_and_a_client_does_not(cluster):
    load = open_inference_pb2.RepositoryModelLoadRequest(model_name="small")
    unload = open_inference_pb2.RepositoryModelUnloadRequest(model_name="small")
    for method, request in (("RepositoryModelLoad", load), ("RepositoryModelUnload", unload)):
        assert await call_gateway(cluster, method, request, "rita") is grpc.StatusCode.PERMISSION_DENIED
        assert await call_gateway(cluster, method, request, "ada") is grpc.StatusCode.OK
    async with TextClient(cluster.address(), tls=cluster.tls()) as client:
        await client.generate_text("small", "Hello", max_tokens=1, request_id="explained")
    for user, status in (("rita", 403), ("ada", 200)):
        with cluster.get("gateway", "/console/explain?request_id=explained", user) as response:
            assert response.status == status

    def delegated():
        return [(line["method"].split("/")[-1], line["caller"], line["result"]) for line in cluster.audit() if "via" in line]

    wait_until(lambda: len(delegated()) == 3)
    assert delegated() == [(method, "ada", "done") for method in ("LoadModel", "UnloadModel", "ExplainDecision")]


async def test_only_a_gateway_acts_for_an_operator_and_only_in_the_listed_calls(cluster):
    for certificate, operator in (("client", "ada"), ("worker", "ada"), ("gateway", "")):
        async with TextClient(cluster.address(), tls=cluster.tls(certificate)) as client:
            with pytest.raises(NotAllowed):
                await client.load_model("small", on_behalf_of=operator)
    async with open_channel(cluster.address(), tls=cluster.tls("gateway")) as channel:
        plan = coordinator_pb2_grpc.CoordinatorStub(channel).Plan(
            coordinator_pb2.PlanRequest(), metadata=[("roost-operator", "ada")], timeout=HANG_TIMEOUT_S
        )
        assert await plan.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_a_gateway_does_not_vouch_for_a_caller_that_it_has_not_authenticated(cluster):
    cluster.start_gateway("--insecure", name="open-gateway")
    async with open_channel(cluster.address("open-gateway")) as channel:
        request = open_inference_pb2.RepositoryModelLoadRequest(model_name="small")
        call = open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).RepositoryModelLoad(request, timeout=HANG_TIMEOUT_S)
        assert await call.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_only_operators_and_monitors_see_other_tenants(cluster):
    request = open_inference_pb2.ModelInferRequest(model_name="small")
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"Hello")
    request.parameters["max_tokens"].int64_param = 1
    for user in ("rita", "sam"):
        assert await call_gateway(cluster, "ModelInfer", request, user) is grpc.StatusCode.OK

    def tenants(samples):
        return {sample.labels.get("tenant") for sample in samples} & {"research", "shop"}

    both = {"research", "shop"}
    for name, metric in (("coordinator", "roost_tenant_requests_total"), ("gateway", "roost_gateway_tenant_requests_total")):
        for user, expected in (("ada", both), ("prometheus", both), ("rita", {"research"}), ("nora", set())):
            samples = cluster.samples(name, user)
            assert tenants(samples) == tenants(cluster.samples(name, user, f"/metrics?name[]={metric}")) == expected
            assert "roost_build_info" in {sample.name for sample in samples}
        with cluster.get(name, "/console/events", "rita") as events:
            assert b"shop" not in events.readline()
    with cluster.get("coordinator", "/metrics") as anonymous:
        assert anonymous.status == 401


def test_an_open_console_ends_when_its_token_is_revoked(cluster):
    with cluster.get("coordinator", "/console/events", "sam") as plain, cluster.get("gateway", "/console/events", "sam") as secure:
        assert plain.status == secure.status == 200
        cluster.write_tokens(without="sam")
        wait_until(lambda: not plain.readline())
        wait_until(lambda: not secure.readline())


async def test_a_generation_and_a_watch_end_when_their_token_is_revoked(cluster):
    async with (
        TextClient(cluster.address(), tls=cluster.tls(user="sam")) as client,
        asyncio.timeout(HANG_TIMEOUT_S),
        aclosing(client.watch()) as states,
        aclosing(client.generate("small", "Hello", max_tokens=50_000)) as events,
    ):
        await anext(states)
        while not isinstance(await anext(events), Token):
            pass
        cluster.write_tokens(without="sam", extra="a bad line")
        with pytest.raises((NotIdentified, GenerationInterrupted)):
            _ = [event async for event in events]
        with pytest.raises(NotIdentified):
            _ = [state async for state in states]


async def test_idle_schedule_and_report_streams_end_when_their_token_is_revoked(cluster):
    async with open_channel(cluster.address(), tls=cluster.tls(user="ada")) as channel, asyncio.timeout(HANG_TIMEOUT_S):
        scheduling = scheduler_pb2_grpc.SchedulerStub(channel).ScheduleStream()
        await scheduling.initial_metadata()
        reporting = coordinator_pb2_grpc.CoordinatorStub(channel).Connect()
        report = messages_pb2.WorkerLoadReport(node_id="extra", epoch=1, sequence=1, slots=1, draining=True)
        await reporting.write(coordinator_pb2.ConnectRequest(report=report))
        assert await reporting.read()
        cluster.write_tokens(without="ada")
        assert {await call.code() for call in (scheduling, reporting)} == {grpc.StatusCode.UNAUTHENTICATED}


async def test_a_generation_resumes_with_the_new_token_after_a_rotation(cluster):
    async with (
        TextClient(cluster.address(), tls=cluster.tls(user="sam")) as client,
        asyncio.timeout(HANG_TIMEOUT_S),
        aclosing(client.generate("small", "Hello", max_tokens=50_000)) as events,
    ):
        while not isinstance(await anext(events), Token):
            pass
        cluster.tokens["sam"] = new_token()
        cluster.reset_files()
        for expected in (Resumed, Token):
            while not isinstance(await anext(events), expected):
                pass


def doctor_reports(cluster, *flags):
    """Return the (server, kind of file) pairs that `roost doctor` reports as broken."""
    findings = json.loads(cluster.roost("doctor", "--json", *flags).stdout)["findings"]
    broken = [finding["what"] for finding in findings if finding["weight"] == "broken"]
    kinds = ("tokens", "tenants")
    return {
        (name, kind) for what in broken for name, port in cluster.ports.items() for kind in kinds if f":{port}" in what and kind in what
    }


def test_doctor_and_a_metric_show_broken_files(cluster):
    gateway = f"--gateway={cluster.address('gateway')}"
    assert not doctor_reports(cluster, gateway)
    cluster.write_tokens(extra="a bad line")
    (cluster.folder / "tenants").write_text("[research")
    expected = {"coordinator": {"tokens", "tenants"}, "gateway": {"tokens", "tenants"}, "worker": {"tokens"}}
    wait_until(lambda: {name: cluster.broken_files(name) for name in expected} == expected)
    assert doctor_reports(cluster, gateway) == {(name, kind) for name, kinds in expected.items() for kind in kinds}
    local = cluster.roost("doctor", "--json", "--tokens=tokens")
    assert (local.returncode, "tokens:1" in local.stdout) == (1, True)


def test_doctor_shows_a_deleted_tokens_file_that_locks_its_own_token_out(cluster):
    (cluster.folder / "tokens").unlink()
    wait_until(lambda: not cluster.accepts("coordinator", "ada") and cluster.broken_files("coordinator"))
    assert ("coordinator", "tokens") in doctor_reports(cluster, "--token-file=ada.token")


@pytest.fixture
def old_cluster(tmp_path):
    """A cluster with `old.pem`, a certificate that has host names and no URI."""
    with ExitStack() as cleanup:
        cluster = Cluster(tmp_path, cleanup)
        identity_certificate(tmp_path, "foreign", "spiffe://elsewhere/operator/ada")
        identity_certificate(tmp_path, "old", "replaced:below")
        (tmp_path / "names").write_text(re.sub(",URI:.*", "", (tmp_path / "names").read_text()))
        sign = "openssl x509 -req -in old.csr -out old.pem -days 2 -extfile names -CA authority.pem -CAkey authority.key"
        subprocess.run(sign.split(), cwd=tmp_path, check=True, capture_output=True)
        yield cluster


def test_the_rejection_of_a_roleless_certificate_names_the_flag(old_cluster):
    old_cluster.start("coordinator", "--models=models.toml", *old_cluster.tls_flags("old"))
    old_cluster.start_worker(*old_cluster.tls_flags("old"))
    wait_until(lambda: FLAG in old_cluster.log("worker") and FLAG in old_cluster.log("coordinator"))
    assert FLAG in old_cluster.roost("load", "small", certificate="old").stderr
    assert FLAG not in old_cluster.roost("load", "small", certificate="client").stderr


@pytest.mark.parametrize("front", ["native", "grpc"])
def test_the_flag_admits_roleless_certificates_and_keeps_the_roles_of_others(old_cluster, front):
    flags = (f"--front={front}", *old_cluster.tls_flags("old"))
    old_cluster.start("coordinator", "--models=models.toml", *flags, environment={"ROOST_COORDINATOR_ALLOW_ROLELESS_CERTIFICATES": "true"})
    old_cluster.start_worker(FLAG, *flags)
    wait_until(lambda: "coordinator_connected" in old_cluster.log("worker"))
    wait_until(lambda: all("roleless_certificates_allowed" in old_cluster.log(name) for name in ("coordinator", "worker")))
    for words in (("load", "small"), ("generate", "small", "Hello", "--max-tokens=1")):
        assert old_cluster.roost(*words, certificate="old").returncode == 0
    for certificate in ("client", "foreign"):
        assert NotAllowed.reason in old_cluster.roost("unload", "small", certificate=certificate).stderr
