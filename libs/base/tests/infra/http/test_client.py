"""The HTTP client against real servers."""

import asyncio
import socket
import struct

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


async def raw_server(respond):
    """Start a server that calls `respond` with the writer of each request, and return it with its URL."""

    async def serve(reader, writer):
        try:
            while not writer.is_closing():
                await reader.readuntil(b"\r\n\r\n")
                await respond(writer)
        except asyncio.IncompleteReadError:
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    return server, f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"


@pytest.mark.parametrize("fault", ["reset", "malformed chunk"])
async def test_a_body_that_breaks_off_is_an_error(fault):
    has_begun = asyncio.Event()

    async def respond(writer):
        writer.write(b"HTTP/1.1 200 OK\r\n" + (b"\r\nhalf" if fault == "reset" else b"Transfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n"))
        await has_begun.wait()
        if fault == "reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
        else:
            writer.write(b"HTTP/1.1 500 Internal Server Error\r\n\r\n")

    server, url = await raw_server(respond)
    async with server, HttpClient() as client, await client.send("GET", url) as response:
        has_begun.set()
        with pytest.raises(aiohttp.ClientError):
            await response.read()


async def test_a_request_that_a_server_drops_is_sent_at_most_twice():
    together, dropped = asyncio.Barrier(4), None

    async def respond(writer):
        if dropped is None:
            await together.wait()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        else:
            dropped.append(writer.close())

    server, url = await raw_server(respond)
    async with server, HttpClient() as client:
        await asyncio.gather(*(client.call("POST", url) for _ in range(together.parties)))
        dropped = []
        with pytest.raises(aiohttp.ClientError):
            await client.call("POST", url)
    assert 1 <= len(dropped) <= 2


async def test_the_timeout_covers_a_server_that_reads_nothing():
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with HttpClient(timeout_s=0.1) as client:
            with pytest.raises(TimeoutError):
                await client.call("POST", f"http://127.0.0.1:{frozen.getsockname()[1]}/", body=bytes(30_000_000))


async def test_a_cookie_returns_unchanged_after_a_redirect():
    async def respond(request):
        if request.path == "/":
            return web.Response(status=302, headers={"Location": "/file", "Set-Cookie": "t=a/b+c=="})
        return web.Response(text=request.headers["Cookie"])

    async with RawTestServer(respond) as server, HttpClient(redirects=ALL_REDIRECTS, keeps_cookies=True) as client:
        assert (await client.call("GET", f"http://127.0.0.1:{server.port}/")).body == b"t=a/b+c=="
