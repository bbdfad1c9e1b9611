"""The diagnosis of each way in which a client and a server can disagree about TLS."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from hang_timeout import HANG_TIMEOUT_S
from platform_needs import NEEDS_SECOND_LOOPBACK
from prometheus_client import CollectorRegistry
from unique_ports import free_port

from roost.infra.auth.certificates import read_certificate_hosts
from roost.infra.rpc.server import rpc_server
from roost.infra.rpc.tls_diagnosis import diagnose_tls
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.infra.tls import TlsFiles

pytestmark = NEEDS_OPENSSL


@pytest.fixture
def ours(tmp_path):
    make_certificates(tmp_path / "ours")
    return tmp_path / "ours"


@pytest.fixture(params=["native", "grpc"])
def diagnose(request):
    async def run(server_tls, client_tls, host="127.0.0.1"):
        metrics = ServiceMetrics("test", CollectorRegistry()).grpc
        async with rpc_server(host=host, port=0, services=[], metrics=metrics, tls=server_tls, front=request.param) as server:
            return await diagnose_tls(host, server.port, client_tls, HANG_TIMEOUT_S)

    return run


def expire(folder, name):
    old = x509.load_pem_x509_certificate((folder / f"{name}.pem").read_bytes())
    ended = datetime.now(UTC) - timedelta(days=1)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 7, ended - timedelta(days=1), ended, list(old.extensions))
    key = serialization.load_pem_private_key((folder / "authority.key").read_bytes(), None)
    (folder / f"{name}.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


async def test_matching_files_and_a_closed_port_give_no_diagnosis(diagnose, ours):
    assert await diagnose(files_of(ours, "server"), files_of(ours, "client")) == ""
    assert await diagnose_tls("127.0.0.1", free_port(), files_of(ours, "client"), HANG_TIMEOUT_S) == ""


@NEEDS_SECOND_LOOPBACK
async def test_a_wrong_host_is_named_with_the_hosts_of_the_certificate(diagnose, ours):
    why = await diagnose(files_of(ours, "server"), files_of(ours, "client"), host="127.0.0.2")
    assert all(host in why for host in ("127.0.0.2", "localhost", "127.0.0.1"))


async def test_each_other_mismatch_has_its_own_diagnosis_that_names_the_file(diagnose, ours, tmp_path):
    make_certificates(other := tmp_path / "other")
    server, client = files_of(ours, "server"), files_of(ours, "client")
    found = [
        await diagnose(files_of(other, "server"), client),
        await diagnose(server, TlsFiles(other / "client.pem", other / "client.key", client.authority)),
        await diagnose(server, TlsFiles(authority=client.authority)),
        await diagnose(None, client),
    ]
    await asyncio.to_thread(expire, ours, "server")
    found.append(await diagnose(server, client))
    assert len(set(found) - {""}) == len(found)
    assert str(client.authority) in found[0]
    assert str(other / "client.pem") in found[1]


@pytest.mark.parametrize(("host", "is_covered"), [("LocalHost.", True), ("127.0.0.1", True), ("127.0.0.2", False), ("server", False)])
def test_a_certificate_covers_only_its_hosts(ours, host, is_covered):
    assert read_certificate_hosts((ours / "server.pem").read_bytes()).covers(host) is is_covered
