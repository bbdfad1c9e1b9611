import asyncio
import shutil
import ssl
from codecs import BOM_UTF8
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry
from silent_tls import connected

from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.h2.client.channel import client_context
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import RpcServer, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles, channel_credentials, explain_connection_error, read_validated

pytestmark = NEEDS_OPENSSL


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("tls")
    make_certificates(folder)
    return folder


async def check(port: int, tls: TlsFiles | None) -> Message:
    async with open_channel(f"127.0.0.1:{port}", tls=tls, has_retries=False) as channel:
        call: grpc.aio.UnaryUnaryMultiCallable[health_pb2.HealthCheckRequest, health_pb2.HealthCheckResponse] = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        return await call(health_pb2.HealthCheckRequest(), timeout=HANG_TIMEOUT_S)


async def test_a_client_that_trusts_the_authority_is_served(certificates: Path, front: Front) -> None:
    server_files = TlsFiles(certificates / "server.pem", certificates / "server.key")
    async with serve(server_files, front) as server:
        assert await check(server.port, TlsFiles(authority=certificates / "authority.pem"))
        for stranger in (None, TlsFiles()):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await check(server.port, stranger)
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_files_with_a_byte_order_mark_work(certificates: Path, tmp_path: Path, front: Front) -> None:
    for name in ("server.pem", "server.key", "authority.pem"):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(BOM_UTF8 + (certificates / name).read_bytes())
    async with serve(TlsFiles(tmp_path / "server.pem", tmp_path / "server.key"), front) as server:
        assert await check(server.port, TlsFiles(authority=tmp_path / "authority.pem"))


def serve(tls: TlsFiles | None, front: Front) -> AbstractAsyncContextManager[RpcServer]:
    return rpc_server(host="127.0.0.1", port=0, services=[], metrics=GrpcMetrics(CollectorRegistry()), tls=tls, front=front)


def copy(source: Path, target: Path, *names: str) -> None:
    for name in names:
        shutil.copy(source / name, target / f"{name}.new")
        (target / f"{name}.new").replace(target / name)


async def test_a_certificate_that_was_replaced_counts_from_the_next_connection_on(certificates: Path, tmp_path: Path, front: Front) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    for folder in (old, new):
        folder.mkdir()
    make_certificates(new)
    copy(certificates, old, "server.pem", "server.key")
    async with serve(TlsFiles(old / "server.pem", old / "server.key"), front) as server:
        assert await check(server.port, TlsFiles(authority=certificates / "authority.pem"))
        copy(new, old, "server.pem")  # only half of the new pair is written, so the old one stays
        assert await check(server.port, TlsFiles(authority=certificates / "authority.pem"))
        copy(new, old, "server.key")
        assert await check(server.port, TlsFiles(authority=new / "authority.pem"))
        with pytest.raises(grpc.aio.AioRpcError):
            await check(server.port, TlsFiles(authority=certificates / "authority.pem"))
        (old / "server.pem").unlink()
        assert await check(server.port, TlsFiles(authority=new / "authority.pem"))


@pytest.mark.parametrize("read", [channel_credentials, client_context])
def test_a_client_keeps_its_old_certificate_while_its_files_are_replaced(
    certificates: Path, tmp_path: Path, read: Callable[[TlsFiles], object]
) -> None:
    copy(certificates, tmp_path, "client.pem", "client.key", "server.pem")
    own = TlsFiles(tmp_path / "client.pem", tmp_path / "client.key", certificates / "authority.pem")
    first = read(own)
    (tmp_path / "server.pem").replace(tmp_path / "client.pem")  # half of a pair
    assert read(own) is first
    copy(certificates, tmp_path, "server.key")
    (tmp_path / "server.key").replace(tmp_path / "client.key")
    assert read(own) is not first
    with pytest.raises(CannotStart):
        read(TlsFiles(certificates / "client.pem", tmp_path / "client.key"))


async def test_each_handshake_failure_has_a_readable_explanation(certificates: Path, tmp_path: Path, front: Front) -> None:
    make_certificates(tmp_path)
    trusting, strange = TlsFiles(authority=certificates / "authority.pem"), TlsFiles(authority=tmp_path / "authority.pem")
    own = TlsFiles(certificates / "server.pem", certificates / "server.key")
    asking = TlsFiles(own.certificate, own.key, certificates / "authority.pem")
    for server_files, client_files, words in (
        (None, trusting, "plain text"),
        (own, None, "may use TLS"),
        (own, strange, "tls_authority"),
        (asking, trusting, "client certificate"),
        (asking, TlsFiles(tmp_path / "client.pem", tmp_path / "client.key", trusting.authority), "another CA"),
    ):
        async with serve(server_files, front) as server:
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await check(server.port, client_files)
            assert words in explain_connection_error(failed.value.details() or "", has_tls=client_files is not None)


async def test_a_client_that_never_closes_tls_is_dropped_when_the_server_stops(certificates: Path, front: Front) -> None:
    async with serve(TlsFiles(certificates / "server.pem", certificates / "server.key"), front) as server:
        with connected(server.port, certificates / "authority.pem") as silent:
            await silent.greet()
            await server.stop(0)
            assert await silent.is_dropped()


async def test_a_wrong_port_error_explains_what_is_listening() -> None:
    async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    async with server:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await check(server.sockets[0].getsockname()[1], None)
    assert "gRPC port" in explain_connection_error(failed.value.details() or "", has_tls=False)
    assert "another service" in explain_connection_error("UNIMPLEMENTED: Method not found!", has_tls=False)


def test_errors_unrelated_to_tls_are_unchanged() -> None:
    assert explain_connection_error("Connection refused", has_tls=True) == "Connection refused"


async def test_a_server_with_an_authority_requires_a_client_certificate(certificates: Path, front: Front) -> None:
    authority = certificates / "authority.pem"
    server_files = TlsFiles(certificates / "server.pem", certificates / "server.key", authority)
    async with serve(server_files, front) as server:
        assert await check(server.port, TlsFiles(certificates / "client.pem", certificates / "client.key", authority))
        with pytest.raises(grpc.aio.AioRpcError):
            await check(server.port, TlsFiles(authority=authority))


@pytest.mark.parametrize(
    "files", [TlsFiles(certificate=Path("/no/such.pem"), key=Path("/no/such.key")), TlsFiles(certificate=Path(__file__))]
)
async def test_missing_files_are_named_before_a_port_opens(files: TlsFiles) -> None:
    with pytest.raises(CannotStart, match=r"such\.key|tls_key"):
        async with rpc_server(host="127.0.0.1", port=0, services=[], metrics=GrpcMetrics(CollectorRegistry()), tls=files):
            pass


async def test_a_key_of_another_certificate_is_an_error_that_names_both(certificates: Path) -> None:
    with pytest.raises(CannotStart, match=r"server\.pem.*client\.key"):
        async with rpc_server(
            host="127.0.0.1",
            port=0,
            services=[],
            metrics=GrpcMetrics(CollectorRegistry()),
            tls=TlsFiles(certificates / "server.pem", certificates / "client.key"),
        ):
            pass


def test_a_binary_certificate_error_explains_how_to_convert_it(certificates: Path, tmp_path: Path) -> None:
    binary = tmp_path / "authority.crt"
    binary.write_bytes(ssl.PEM_cert_to_DER_cert((certificates / "authority.pem").read_text()))
    with pytest.raises(CannotStart, match=r"authority\.crt is binary .* openssl x509 -inform DER"):
        read_validated(TlsFiles(authority=binary))


async def test_invalid_certificate_files_are_named_in_the_error(tmp_path: Path) -> None:
    nonsense = tmp_path / "nonsense.pem"
    nonsense.write_text("not a certificate")
    with pytest.raises(CannotStart, match="nonsense"):
        async with rpc_server(
            host="127.0.0.1", port=0, services=[], metrics=GrpcMetrics(CollectorRegistry()), tls=TlsFiles(nonsense, nonsense)
        ):
            pass
