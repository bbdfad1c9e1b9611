"""A gateway with authentication: OpenAI's client sends the token as its API key."""

import contextlib
import ssl
from pathlib import Path

import httpx
import openai
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from client_peers import StandInCluster
from gateways import gateway_for
from silent_tls import connected

from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token


@NEEDS_OPENSSL
async def test_only_a_known_token_whose_role_may_run_requests_is_served(cluster: StandInCluster, tmp_path: Path) -> None:
    make_certificates(tmp_path)
    tokens = {role: new_token() for role in (Role.CLIENT, Role.WORKER)}
    (tmp_path / "tokens").write_text("\n".join(line_for(token, role, "shop") for role, token in tokens.items()))
    (tmp_path / "tokens").chmod(0o600)
    files = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key", "tokens": tmp_path / "tokens"}
    trust = ssl.create_default_context(cafile=str(tmp_path / "authority.pem"))
    async with gateway_for(cluster.scheduler.address, **files) as running, openai.DefaultAsyncHttpxClient(verify=trust) as http:
        url = f"https://127.0.0.1:{running.http_port}"
        client = openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=tokens[Role.CLIENT], http_client=http, max_retries=0)
        assert [model.id async for model in await client.models.list()]
        with pytest.raises(openai.PermissionDeniedError, match="worker shop"):
            await client.with_options(api_key=tokens[Role.WORKER]).models.list()
        with pytest.raises(openai.AuthenticationError) as caught:
            await client.with_options(api_key=new_token()).models.list()
        assert caught.value.code == "invalid_api_key"
        assert (await http.get(f"{url}/health")).status_code == 200


@NEEDS_OPENSSL
async def test_a_tenants_limits_apply_and_the_cluster_receives_the_tenant_name(cluster: StandInCluster, tmp_path: Path) -> None:
    make_certificates(tmp_path)
    token = new_token()
    (tmp_path / "tokens").write_text(line_for(token, Role.CLIENT, "shop", "shop"))
    (tmp_path / "tenants.toml").write_text("[shop]\npriority = 2\nrequests_per_s = 0.001\n")
    files = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key", "tokens": tmp_path / "tokens"}
    trust = ssl.create_default_context(cafile=str(tmp_path / "authority.pem"))
    await cluster.add_worker("a")
    async with (
        gateway_for(cluster.scheduler.address, tenants=tmp_path / "tenants.toml", **files) as running,
        openai.DefaultAsyncHttpxClient(verify=trust) as http,
    ):
        client = openai.AsyncOpenAI(base_url=f"https://127.0.0.1:{running.http_port}/v1", api_key=token, http_client=http, max_retries=0)
        await client.completions.create(model="tiny", prompt="one", extra_headers={"x-roost-priority": "7"})
        with pytest.raises(openai.RateLimitError, match=r"shop .* 0\.001 .*requests_per_s"):
            await client.completions.create(model="tiny", prompt="two")
    [sent] = cluster.scheduler.requests
    assert (sent.tenant, sent.priority, sent.asked_priority) == ("shop", 2, 7)


@NEEDS_OPENSSL
async def test_a_renewed_certificate_is_used_from_the_next_connection_on(cluster: StandInCluster, tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    for folder in (old, new):
        make_certificates(folder)
    trust = [ssl.create_default_context(cafile=str(folder / "authority.pem")) for folder in (old, new)]
    async with gateway_for(cluster.scheduler.address, tls_certificate=old / "server.pem", tls_key=old / "server.key") as running:
        url = f"https://127.0.0.1:{running.http_port}/health"
        async with httpx.AsyncClient(verify=trust[0]) as client:
            assert (await client.get(url)).status_code == 200
        for name in ("server.pem", "server.key"):
            (new / name).replace(old / name)
        async with httpx.AsyncClient(verify=trust[1]) as client:
            assert (await client.get(url)).status_code == 200


@NEEDS_OPENSSL
async def test_a_client_that_never_closes_tls_is_dropped_when_the_gateway_stops(cluster: StandInCluster, tmp_path: Path) -> None:
    make_certificates(tmp_path)
    files = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key"}
    with contextlib.ExitStack() as clients:
        async with gateway_for(cluster.scheduler.address, **files) as running:
            silent = clients.enter_context(connected(running.http_port, tmp_path / "authority.pem"))
            await silent.greet()
        assert await silent.is_dropped()
