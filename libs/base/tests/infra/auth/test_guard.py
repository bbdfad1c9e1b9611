"""Authorization: every method against every role, and real servers with real certificates and tokens."""

import importlib
import json
import pkgutil
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, identity_certificate, make_certificates
from grpc_health.v1 import health_pb2
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

import roost.api.v1
import roost.v1
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.auth.bearer_token import BearerToken
from roost.infra.auth.callers import (
    Caller,
    authorization_header,
    caller,
    caller_from_certificate,
    check_worker_identity,
    is_local_peer,
    parse_bearer_token,
)
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import OPEN_TO_ALL, ROLES, Role, roles_for
from roost.infra.auth.tokens import KnownTokens, line_for, new_token
from roost.infra.config_reload import RELOAD_INTERVAL_S
from roost.infra.errors import from_rpc_error
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.telemetry.logs import flush
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2


def methods() -> Iterator[str]:
    """List every method of every service in the contract, except third-party services that Roost only calls."""
    for module in (*pkgutil.iter_modules(roost.v1.__path__, "roost.v1."), *pkgutil.iter_modules(roost.api.v1.__path__, "roost.api.v1.")):
        if module.name.startswith("roost.v1.etcd"):
            continue
        descriptor = getattr(importlib.import_module(module.name), "DESCRIPTOR", None)
        for service in descriptor.services_by_name.values() if descriptor else ():
            yield from (f"/{service.full_name}/{method.name}" for method in service.methods)


@pytest.mark.parametrize("method", sorted(set(methods())))
def test_every_method_has_an_access_rule(method: str) -> None:
    assert method in ROLES, f"{method} has no row in roost.infra.auth.roles: nobody could call it"
    assert Role.OPERATOR in ROLES[method]


def test_no_access_rule_names_a_removed_method() -> None:
    assert {method for method in ROLES if not method.startswith("/grpc.")} == set(methods())
    assert not roles_for("/roost.v1.Scheduler/Other")


def test_only_operators_change_keys_and_only_commanding_roles_change_workers() -> None:
    for method, roles in ROLES.items():
        if "Key" in method or "Drain" in method or "LoadModel" in method or "UnloadModel" in method:
            assert not roles & {Role.CLIENT, Role.GATEWAY, Role.WORKER}, method


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ((b"spiffe://roost/worker/w1",), Caller(Role.WORKER, "w1")),
        ((b"localhost", b"spiffe://roost/client/a%20b"), Caller(Role.CLIENT, "a b")),
        ((b"spiffe://other/operator/me",), None),
        ((b"spiffe://roost/king/me",), None),
        ((b"spiffe://roost/operator/me/too",), None),
        ((b"x spiffe://roost/operator/me",), None),
        ((b"\xff",), None),
        ((), None),
    ],
)
def test_a_certificate_identifies_its_holder(names: tuple[bytes, ...], expected: Caller | None) -> None:
    assert caller_from_certificate(names, "roost") == expected


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        ("ipv4:127.0.0.1:5000", True),
        ("ipv4:127.8.9.1:5000", True),
        ("ipv6:[::1]:5000", True),
        ("ipv6:%5B::1%5D:5000", True),
        ("ipv6:[::ffff:127.0.0.1]:5000", True),
        ("unix:/run/roost.sock", True),
        ("unix:", True),
        ("ipv4:192.0.2.7:5000", False),
        ("ipv6:[2001:db8::7]:5000", False),
        ("", False),
        ("ipv4:nonsense", False),
    ],
)
def test_local_calls_are_distinguished_from_remote_ones(peer: str, *, expected: bool) -> None:
    assert is_local_peer(peer) is expected


def test_a_bearer_token_is_read_from_its_header() -> None:
    assert authorization_header((("x", "y"), ("authorization", "Bearer abc"))) == "Bearer abc"
    assert not authorization_header(())
    assert parse_bearer_token("bearer  abc") == "abc"
    assert not parse_bearer_token("Basic abc")


def test_a_worker_may_report_only_for_itself() -> None:
    mark = caller.set(Caller(Role.WORKER, "w1"))
    try:
        check_worker_identity("w1")
        with pytest.raises(NotAllowed, match="w2"):
            check_worker_identity("w2")
    finally:
        caller.reset(mark)
    check_worker_identity("w2")  # authentication is off


def test_tokens_are_read_again_when_their_file_changes(tmp_path: Path) -> None:
    file, one, two = tmp_path / "tokens", new_token(), new_token()
    file.write_text(f"# people\n{line_for(one, Role.OPERATOR, 'ada')}  # until spring\n")
    now = 0.0
    tokens = KnownTokens(file, clock=lambda: now)
    assert tokens.caller(f"Bearer {one}")[:2] == (Role.OPERATOR, "ada")
    assert tokens.caller(f"bearer {two}") is None
    file.write_text(line_for(two, Role.CLIENT, "shop"))
    now += RELOAD_INTERVAL_S
    assert tokens.caller(f"Bearer {one}") is None
    assert tokens.caller(f"bearer {two}")[:2] == (Role.CLIENT, "shop")


class HeaderPlugin(grpc.AuthMetadataPluginCallback):
    """Records the credentials that a call would send."""

    headers: Sequence[tuple[str, str | bytes]] = ()

    def __call__(self, metadata: Sequence[tuple[str, str | bytes]], error: Exception | None) -> None:
        assert error is None
        self.headers = metadata


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tokens_are_read_as_editors_write_them(tmp_path: Path, encoding: str) -> None:
    known, own, token = tmp_path / "tokens", tmp_path / "token", new_token()
    known.write_text(f"{line_for(token, Role.OPERATOR, 'ada')}\r\n", encoding)
    own.write_text(f"{token}\r\n", encoding)
    own.chmod(0o600)
    BearerToken(own)(grpc.AuthMetadataContext(), client_tls := HeaderPlugin())
    assert client_tls.headers == (("authorization", f"Bearer {token}"),)
    assert KnownTokens(known).caller(f"Bearer {token}")[:2] == (Role.OPERATOR, "ada")


@pytest.mark.parametrize(
    ("text", "mode", "why"),
    [
        ("client a", 0o600, "must be ROLE NAME SHA256"),
        (f"king a {'0' * 64}", 0o600, "'king' is not one of client"),
        ("", 0o666, "may be written by others"),
    ],
)
def test_an_invalid_tokens_file_is_rejected_with_its_line(tmp_path: Path, text: str, mode: int, why: str) -> None:
    file = tmp_path / "tokens"
    file.write_text(text)
    file.chmod(mode)
    with pytest.raises(CannotStart, match=why):
        KnownTokens(file)


# --- real servers -----------------------------------------------------------------------------------


Context = grpc.aio.ServicerContext[object, object]


class Coordinator(coordinator_pb2_grpc.CoordinatorServicer):
    """Implements 2 of the coordinator's methods."""

    Connect = UnloadModel = UnpinModel = DrainWorker = Plan = Forecast = None  # type: ignore[assignment]

    async def LoadModel(self, request: coordinator_pb2.LoadModelRequest, context: Context) -> coordinator_pb2.LoadModelResponse:
        return coordinator_pb2.LoadModelResponse()

    async def ReportLoad(self, request: coordinator_pb2.ReportLoadRequest, context: Context) -> coordinator_pb2.ReportLoadResponse:
        check_worker_identity(request.report.node_id)
        return coordinator_pb2.ReportLoadResponse(accepted=True)


@asynccontextmanager
async def serving(access: AccessConfig, tls: TlsFiles, front: Front) -> AsyncIterator[str]:
    binding = ServiceBinding(
        "roost.v1.Coordinator", lambda server: coordinator_pb2_grpc.add_CoordinatorServicer_to_server(Coordinator(), server)
    )
    metrics = GrpcMetrics(CollectorRegistry())
    async with rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=metrics, tls=tls, access=access, front=front) as server:
        yield f"localhost:{server.port}"


async def call_status(address: str, tls: TlsFiles, *, report_as: str = "", headers: Sequence[str] = ()) -> str:
    """Return "yes" or the rejection reason. `headers` are sent with the call."""
    async with open_channel(address, tls=tls) as channel:
        stub = coordinator_pb2_grpc.CoordinatorStub(channel)
        try:
            if report_as:
                report = coordinator_pb2.ReportLoadRequest(report=messages_pb2.WorkerLoadReport(node_id=report_as))
                await stub.ReportLoad(report, timeout=HANG_TIMEOUT_S)
            else:
                metadata = [("authorization", each) for each in headers]
                await stub.LoadModel(coordinator_pb2.LoadModelRequest(model="phi-2"), timeout=HANG_TIMEOUT_S, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            return from_rpc_error(error).reason
    return "yes"


async def is_healthy(address: str, tls: TlsFiles) -> bool:
    async with open_channel(address, tls=tls) as channel:
        check: grpc.aio.UnaryUnaryMultiCallable[health_pb2.HealthCheckRequest, health_pb2.HealthCheckResponse] = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        return (await check(health_pb2.HealthCheckRequest(), timeout=HANG_TIMEOUT_S)).status == health_pb2.HealthCheckResponse.SERVING


@NEEDS_OPENSSL
async def test_a_certificate_grants_its_roles_methods_and_nothing_else(tmp_path: Path, front: Front) -> None:
    make_certificates(tmp_path)
    for role in ("operator", "client", "worker"):
        identity_certificate(tmp_path, role, f"spiffe://roost/{role}/w1")
    identity_certificate(tmp_path, "stranger", "spiffe://elsewhere/operator/w1")
    async with serving(AccessConfig(has_certificates=True), files_of(tmp_path, "server"), front) as address:
        assert await call_status(address, files_of(tmp_path, "operator")) == "yes"
        for name in ("client", "worker", "stranger"):
            assert await call_status(address, files_of(tmp_path, name)) == NotAllowed.reason
        assert await call_status(address, files_of(tmp_path, "worker"), report_as="w1") == "yes"
        assert await call_status(address, files_of(tmp_path, "worker"), report_as="w2") == NotAllowed.reason
        assert await call_status(address, files_of(tmp_path, "client"), report_as="w1") == NotAllowed.reason


@NEEDS_OPENSSL
async def test_operator_actions_and_denied_calls_go_to_an_audit_log(tmp_path: Path, front: Front) -> None:
    make_certificates(tmp_path)
    for role in ("operator", "client"):
        identity_certificate(tmp_path, role, f"spiffe://roost/{role}/ada")
    file = tmp_path / "audit"
    async with serving(AccessConfig(has_certificates=True, audit_log=file), files_of(tmp_path, "server"), front) as address:
        assert await call_status(address, files_of(tmp_path, "operator")) == "yes"
        assert await call_status(address, files_of(tmp_path, "client")) == NotAllowed.reason
    flush(HANG_TIMEOUT_S)
    audit_lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(line["role"], line["caller"], line["on"], line["result"]) for line in audit_lines] == [
        ("operator", "ada", {"model": "phi-2"}, "done"),
        ("client", "ada", {"model": "phi-2"}, "refused"),
    ]
    assert all(line["method"].endswith("/LoadModel") and line["peer"] for line in audit_lines)


@NEEDS_OPENSSL
async def test_a_token_identifies_the_caller_when_no_certificate_is_required(tmp_path: Path, front: Front) -> None:
    make_certificates(tmp_path)
    file, secrets = tmp_path / "tokens", {role: new_token() for role in (Role.OPERATOR, Role.CLIENT)}
    file.write_text("\n".join(line_for(token, role, "ada") for role, token in secrets.items()))
    for name, token in {**{role.value: token for role, token in secrets.items()}, "unknown": new_token()}.items():
        (tmp_path / f"{name}.token").write_text(token)
        (tmp_path / f"{name}.token").chmod(0o600)
    client_tls = TlsFiles(authority=tmp_path / "authority.pem")
    server = replace(files_of(tmp_path, "server"), authority=None)
    async with serving(AccessConfig(tokens=file), server, front) as address:
        assert await call_status(address, replace(client_tls, token=tmp_path / "operator.token")) == "yes"
        assert await call_status(address, replace(client_tls, token=tmp_path / "client.token")) == NotAllowed.reason
        assert await call_status(address, replace(client_tls, token=tmp_path / "unknown.token")) == NotIdentified.reason
        assert await call_status(address, client_tls) == NotIdentified.reason
        known, unknown = (f"Bearer {token}" for token in (secrets[Role.OPERATOR], new_token()))
        assert await call_status(address, client_tls, headers=[known, unknown]) == "yes"  # the first one counts
        assert await call_status(address, client_tls, headers=[unknown, known]) == NotIdentified.reason
        assert await is_healthy(address, client_tls)  # health checks need no credentials
    assert "/grpc.health.v1.Health/Check" in OPEN_TO_ALL
