"""Access to the HTTP API: client certificates, tokens, browser origins, and the log of rejections."""

import contextlib
import ssl

import httpx
import pytest
from certificates import NEEDS_OPENSSL, identity_certificate, make_certificates
from gateways import gateway_for
from structlog.testing import capture_logs

from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token

COMPLETION = '{"model": "tiny", "prompt": "x"}'
CHROME = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36"
POWERSHELL = "Mozilla/5.0 (Windows NT 10.0; Microsoft Windows 10.0.22631; en-US) PowerShell/7.4.0"
APPLE = {"user-agent": "Chat/1 CFNetwork/1498 Darwin/24.0.0", "accept-language": "en-GB"}
REBOUND = "evil.example:8080"


@pytest.fixture
def mutual_tls(tmp_path):
    make_certificates(tmp_path)
    return {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key", "tls_authority": tmp_path / "authority.pem"}


def https_client(running, folder, certificate=None):
    context = ssl.create_default_context(cafile=folder / "authority.pem")
    if certificate is not None:
        context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    return httpx.AsyncClient(base_url=f"https://127.0.0.1:{running.http_port}", verify=context, timeout=60)


async def completion_status(http, key=None):
    headers = {} if key is None else {"authorization": f"Bearer {key}"}
    return (await http.post("/v1/completions", content=COMPLETION, headers=headers)).status_code


@NEEDS_OPENSSL
async def test_an_authority_without_tokens_requires_a_certificate_whose_role_may_run_requests(cluster, tmp_path, mutual_tls):
    await cluster.add_worker("a")
    identity_certificate(tmp_path, "worker", "spiffe://roost/worker/a")
    identity_certificate(tmp_path, "roleless", "https://example.org/app")
    async with gateway_for(cluster.scheduler.address, **mutual_tls) as running:
        for certificate, status in {None: 401, "worker": 403, "client": 200, "roleless": 200}.items():
            async with https_client(running, tmp_path, certificate) as http:
                assert await completion_status(http, "placeholder") == status
                assert (await http.get("/v1/models")).status_code == status
                assert (await http.get("/health")).status_code == 200


@NEEDS_OPENSSL
async def test_a_certificate_from_another_authority_is_rejected(cluster, tmp_path, mutual_tls):
    await cluster.add_worker("a")
    make_certificates(tmp_path / "other")
    async with gateway_for(cluster.scheduler.address, **mutual_tls) as running, https_client(running, tmp_path, "other/client") as http:
        with contextlib.suppress(httpx.TransportError, ssl.SSLError):
            await completion_status(http)
    assert not cluster.scheduler.requests


@NEEDS_OPENSSL
async def test_with_an_authority_and_tokens_either_credential_is_enough(cluster, tmp_path, mutual_tls):
    await cluster.add_worker("a")
    token = new_token()
    (tmp_path / "tokens").write_text(line_for(token, Role.CLIENT, "app", "shop"))
    (tmp_path / "tokens").chmod(0o600)
    async with (
        gateway_for(cluster.scheduler.address, tokens=tmp_path / "tokens", **mutual_tls) as running,
        https_client(running, tmp_path) as anonymous,
        https_client(running, tmp_path, "client") as certified,
    ):
        keys = (token, None, "placeholder", new_token())
        assert [await completion_status(anonymous, key) for key in keys] == [200, 401, 401, 401]
        assert [await completion_status(certified, key) for key in keys] == [200, 200, 200, 401]
    assert [request.tenant for request in cluster.scheduler.requests] == ["shop", "shop", "", ""]


@NEEDS_OPENSSL
async def test_rejections_are_logged_without_the_token(cluster, tmp_path, mutual_tls):
    worker_token, unknown = new_token(), new_token()
    (tmp_path / "tokens").write_text(line_for(worker_token, Role.WORKER, "a"))
    (tmp_path / "tokens").chmod(0o600)
    with capture_logs() as lines:
        async with (
            gateway_for(cluster.scheduler.address, tokens=tmp_path / "tokens", **mutual_tls) as running,
            https_client(running, tmp_path) as http,
        ):
            await completion_status(http, unknown)
            await completion_status(http, worker_token)
            await http.get("/v1/models", params={"api_key": unknown})
            await http.get("/v1/models", headers={"origin": "https://evil.example"})
    rejections = [line for line in lines if line["event"] == "call_refused"]
    assert [line["status"] for line in rejections] == [401, 403, 401, 403]
    assert all(line["peer"].startswith("127.0.0.1:") and "/v1/" in line["method"] for line in rejections)
    assert unknown not in str(lines)
    assert worker_token not in str(lines)


async def send(running, method, headers):
    path, body = ("/v1/completions", COMPLETION) if method == "POST" else ("/v1/models", None)
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{running.http_port}", timeout=60) as http:
        return await http.request(method, path, content=body, headers={"content-type": "text/plain", **headers})


async def test_requests_from_pages_of_other_origins_are_rejected_before_they_run(cluster):
    await cluster.add_worker("a")
    requests = [
        ("POST", {"origin": "https://evil.example"}),
        ("POST", {"origin": "null"}),
        ("POST", {"origin": "http://localhost.evil.example"}),
        ("POST", {"origin": "https://chat.example.org.evil.example"}),
        ("POST", {"origin": "http://chat.example.org"}),
        ("POST", {"origin": f"http://{REBOUND}", "host": REBOUND, "sec-fetch-site": "same-origin"}),
        ("OPTIONS", {"origin": "https://evil.example", "access-control-request-method": "POST"}),
        ("GET", {"sec-fetch-site": "cross-site", "sec-fetch-mode": "no-cors"}),
        ("GET", {"sec-fetch-site": "same-site", "referer": "https://evil.example/"}),
        ("GET", {"host": REBOUND, "sec-fetch-site": "same-origin"}),
        ("GET", {"host": REBOUND, "user-agent": CHROME}),
        ("GET", {"host": REBOUND, "referer": f"http://{REBOUND}/page"}),
        ("GET", {"host": REBOUND, "user-agent": "curl/8", "accept-language": ""}),
    ]
    async with gateway_for(cluster.scheduler.address, origins="https://chat.example.org") as running:
        for method, headers in requests:
            response = await send(running, method, headers)
            assert response.status_code == 403, headers
            assert response.json()["error"]["code"] == "not_allowed"
            assert "access-control-allow-origin" not in response.headers
    assert not cluster.scheduler.requests


async def test_allowed_pages_proxies_and_sdks_are_served(cluster):
    await cluster.add_worker("a")
    requests = [
        ("POST", {"origin": "https://chat.example.org", "sec-fetch-site": "cross-site"}),
        ("POST", {"origin": "http://localhost:5173"}),
        ("POST", {"host": "gateway:8080", "sec-fetch-mode": "cors", "user-agent": "node"}),
        ("POST", {"host": "llm.example.org", "x-forwarded-for": "192.0.2.7"}),
        ("GET", {"host": "gateway:8080", "sec-fetch-mode": "cors", "referer": "https://app.example"}),
        ("GET", {"host": "gateway:8080", "user-agent": POWERSHELL}),
        ("GET", {"host": "llm.example.org", "user-agent": "node", "accept-language": "*", "sec-fetch-mode": "cors"}),
        ("GET", {"host": "studio.local:8080", **APPLE}),
        ("GET", {"host": "chat.example.org", "sec-fetch-site": "same-origin", "user-agent": CHROME}),
        ("GET", {"host": "gateway:8080", "sec-fetch-site": "same-origin", "referer": "https://chat.example.org/a", "user-agent": CHROME}),
        ("GET", {"host": "llm.example.org", "sec-fetch-site": "none", "user-agent": CHROME}),
        ("GET", {"host": "192.0.2.7:8080", "user-agent": CHROME}),
    ]
    async with gateway_for(cluster.scheduler.address, origins="https://other.example, https://Chat.example.org:443/") as running:
        for method, headers in requests:
            response = await send(running, method, headers)
            assert response.status_code == 200, headers
            assert response.headers.get("access-control-allow-origin") == headers.get("origin")


@NEEDS_OPENSSL
async def test_with_a_credential_an_app_may_look_like_a_page(cluster, tmp_path, mutual_tls):
    await cluster.add_worker("a")
    async with gateway_for(cluster.scheduler.address, **mutual_tls) as running, https_client(running, tmp_path, "client") as http:
        assert (await http.get("/v1/models", headers={"host": "llm.example.org", **APPLE})).is_success


async def test_a_star_allows_every_origin(cluster):
    await cluster.add_worker("a")
    async with gateway_for(cluster.scheduler.address, origins="*") as running:
        response = await send(running, "POST", {"origin": "https://any.example"})
    assert (response.status_code, response.headers["access-control-allow-origin"]) == (200, "*")


async def test_a_gateway_whose_state_folder_cannot_be_written_serves_without_a_sign_in_link(cluster, tmp_path):
    (tmp_path / "file").touch()
    async with gateway_for(cluster.scheduler.address, state_dir=tmp_path / "file" / "state") as running, httpx.AsyncClient() as http:
        assert (await http.get(f"http://127.0.0.1:{running.http_port}/v1/models")).status_code == 200
