"""A gateway in front of a stand-in cluster (libs/client/tests/support), and OpenAI's official client."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import openai
import pytest
from certificates import make_certificates
from client_peers import StandInCluster
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S

from roost.gateway.app import RunningGateway


@pytest.fixture(autouse=True)
def no_public_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep each HTTP client from parsing the public CA bundle, which takes longer than most tests. TLS tests bring their own CA."""
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("SSL_CERT_DIR", str(Path(__file__).parent))


@pytest.fixture
async def cluster() -> AsyncIterator[StandInCluster]:
    async with AsyncExitStack() as stack:
        made = StandInCluster(stack)
        made.scheduler.address = await made.add_scheduler()
        yield made


@pytest.fixture
async def running(cluster: StandInCluster) -> AsyncIterator[RunningGateway]:
    async with gateway_for(cluster.scheduler.address) as running:
        yield running


@pytest.fixture
def server_tls(tmp_path: Path) -> dict[str, Path]:
    """The settings that turn on TLS, which a gateway with tokens requires. Needs openssl."""
    make_certificates(tmp_path)
    return {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key"}


@pytest.fixture
async def client(running: RunningGateway) -> AsyncIterator[openai.AsyncOpenAI]:
    base_url = f"http://127.0.0.1:{running.http_port}/v1"
    async with openai.AsyncOpenAI(base_url=base_url, api_key="any", max_retries=0, timeout=HANG_TIMEOUT_S) as client:
        yield client
