"""The HTTP client against real servers."""

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from roost.infra.http.client import ALL_REDIRECTS, HttpClient

SIGNED = "/a%2Fb%7E?signature=x%2Fy%3D&name=a+b"


async def echo(request):
    if "to" in request.query:
        return web.Response(status=302, headers={"Location": request.query["to"] + SIGNED})
    return web.json_response([request.raw_path, request.headers.get("Authorization"), len(await request.content.read())])


async def test_a_redirect_keeps_its_escapes_and_only_its_own_server_gets_the_key():
    client = HttpClient({"Authorization": "Bearer key"}, redirects=ALL_REDIRECTS)
    async with RawTestServer(echo) as first, RawTestServer(echo) as other, client:
        for target, authorization in ((first, "Bearer key"), (other, None)):
            reply = await client.call("GET", f"http://127.0.0.1:{first.port}/?to=http://127.0.0.1:{target.port}")
            assert reply.json() == [SIGNED, authorization, 0]


async def test_a_password_in_the_url_replaces_the_key_and_a_large_body_arrives_whole():
    async with RawTestServer(echo) as server, HttpClient({"Authorization": "Bearer key"}) as client:
        reply = await client.call("POST", f"http://ada:p%40ss@127.0.0.1:{server.port}/a b", body=bytes(3_000_000))
    assert reply.json() == ["/a%20b", "Basic YWRhOnBAc3M=", 3_000_000]


async def test_a_proxy_gets_no_key_for_a_tunnel_and_the_error_shows_no_secret():
    seen = []

    async def refuse(request):
        seen.append((request.method, request.headers.get("Authorization")))
        return web.Response(status=403)

    async with RawTestServer(refuse) as proxy:
        address = f"127.0.0.1:{proxy.port}"
        async with HttpClient({"Authorization": "Bearer key"}, proxy_for=lambda _: f"http://ada:SECRET@{address}") as client:
            with pytest.raises(aiohttp.ClientError) as failed:
                await client.call("GET", f"https://{address}/SECRET")
    assert seen == [("CONNECT", None)]
    assert "SECRET" not in str(failed.value)
