"""Call every method on a real server with every role, by certificate and by token, and compare with the access table."""

import asyncio
import importlib
import pkgutil
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, identity_certificate, make_certificates
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

import roost.api.v1
import roost.v1
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import ROLES, Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.errors import from_rpc_error
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles

YES: Final = "yes"
REFLECTION: Final = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
OWN: Final = {method: roles for method, roles in ROLES.items() if not method.startswith("/grpc.")}

Context = grpc.aio.ServicerContext[Message, bytes]
Many = grpc.aio.StreamStreamMultiCallable[bytes, bytes]
One = grpc.aio.UnaryStreamMultiCallable[bytes, bytes]


def services() -> Iterator[ServiceDescriptor]:
    """List all services that a Roost process may serve."""
    for module in (*pkgutil.iter_modules(roost.v1.__path__, "roost.v1."), *pkgutil.iter_modules(roost.api.v1.__path__, "roost.api.v1.")):
        descriptor = getattr(importlib.import_module(module.name), "DESCRIPTOR", None)
        if descriptor is not None and not module.name.startswith("roost.v1.etcd"):
            yield from descriptor.services_by_name.values()


async def _respond(request: Message, context: Context) -> bytes:
    return b""


async def _respond_to_each(request: Message | AsyncIterator[Message], context: Context) -> AsyncIterator[bytes]:
    yield b""


def binding(service: ServiceDescriptor) -> ServiceBinding:
    """Bind the service to handlers that respond to every authorized call."""

    def add(server: grpc.aio.Server) -> None:
        handlers: dict[str, grpc.RpcMethodHandler[Message, bytes]] = {}
        for method in service.methods:
            reads: Callable[[bytes], Message] = GetMessageClass(method.input_type).FromString
            if method.server_streaming:
                make = grpc.stream_stream_rpc_method_handler if method.client_streaming else grpc.unary_stream_rpc_method_handler
                handlers[method.name] = make(_respond_to_each, reads)
            else:
                make = grpc.stream_unary_rpc_method_handler if method.client_streaming else grpc.unary_unary_rpc_method_handler
                handlers[method.name] = make(_respond, reads)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service.full_name, handlers),))

    return ServiceBinding(service.full_name, add)


@asynccontextmanager
async def serving(access: AccessConfig, tls: TlsFiles, front: Front) -> AsyncIterator[str]:
    bindings, metrics = (
        [binding(service) for service in {each.full_name: each for each in services()}.values()],
        GrpcMetrics(CollectorRegistry()),
    )
    async with rpc_server(host="127.0.0.1", port=0, services=bindings, metrics=metrics, tls=tls, access=access, front=front) as server:
        yield f"localhost:{server.port}"


async def statuses(address: str, client_tls: TlsFiles, methods: Iterable[str] = OWN) -> Mapping[str, str]:
    """Map each method to "yes" or its rejection reason."""
    listening = {f"/{service.full_name}/{method.name}" for service in services() for method in service.methods if method.client_streaming}
    async with open_channel(address, tls=client_tls, has_retries=False) as channel:

        async def call_method(method: str) -> str:
            bidi_stream: Many = channel.stream_stream(method)
            server_stream: One = channel.unary_stream(method)
            # A write would race with an immediate rejection, so request streams stay empty.
            call = bidi_stream(timeout=HANG_TIMEOUT_S) if method in listening else server_stream(b"", timeout=HANG_TIMEOUT_S)
            try:
                await call.read()
                return YES if await call.code() is grpc.StatusCode.OK else await call.details()
            except grpc.aio.AioRpcError as error:
                return from_rpc_error(error).reason

        return dict(zip(methods, await asyncio.gather(*map(call_method, methods)), strict=True))


def expected(role: Role) -> Mapping[str, str]:
    return {method: YES if role in roles else NotAllowed.reason for method, roles in OWN.items()}


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    make_certificates(tmp_path)
    for role in Role:
        identity_certificate(tmp_path, f"a-{role.value}", f"spiffe://roost/{role.value}/ada")
    identity_certificate(tmp_path, "stranger", "spiffe://elsewhere/operator/ada")
    return tmp_path


@NEEDS_OPENSSL
async def test_a_certificate_grants_the_methods_of_its_role_and_no_other(certificates: Path, front: Front) -> None:
    async with serving(AccessConfig(has_certificates=True), files_of(certificates, "server"), front) as address:
        for role in Role:
            assert await statuses(address, files_of(certificates, f"a-{role.value}")) == expected(role), role
        assert await statuses(address, files_of(certificates, "stranger")) == expected(Role.CLIENT)
        without = await statuses(address, TlsFiles(authority=certificates / "authority.pem"))
        assert YES not in without.values()


@NEEDS_OPENSSL
async def test_a_token_grants_the_methods_of_its_role_and_no_other(certificates: Path, front: Front) -> None:
    tokens, secrets = certificates / "tokens", {role: new_token() for role in Role}
    tokens.write_text("\n".join(line_for(token, role, "ada") for role, token in secrets.items()))
    tokens.chmod(0o600)
    client_tls = TlsFiles(authority=certificates / "authority.pem")

    def tls_with(name: str, token: str) -> TlsFiles:
        return replace(client_tls, token=_secret(certificates / name, token))

    async with serving(AccessConfig(tokens=tokens), replace(files_of(certificates, "server"), authority=None), front) as address:
        for role, token in secrets.items():
            assert await statuses(address, tls_with(role.value, token)) == expected(role), role
        for anonymous in (client_tls, tls_with("unknown", new_token())):
            assert set((await statuses(address, anonymous)).values()) == {NotIdentified.reason}
            assert YES not in (await statuses(address, anonymous, [REFLECTION])).values()  # reflection needs credentials too
        assert YES in (await statuses(address, tls_with("somebody", secrets[Role.CLIENT]), [REFLECTION])).values()


def _secret(path: Path, token: str) -> Path:
    path.write_text(token)
    path.chmod(0o600)
    return path
