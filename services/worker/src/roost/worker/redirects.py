"""Keep the source of a confined model from redirecting the worker to plain HTTP, or to an address that only its machine can reach.

The hooks run before each request of an httpx client. A name that resolves differently after the check gains nothing, because the target
must still present a certificate for that name.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Awaitable, Callable
from functools import partial

import httpx


class RedirectRefused(httpx.RequestError):
    """A source redirected to an address that a confined model may not use."""


def redirect_hooks(url: str, *, is_confined: bool) -> list[Callable[[httpx.Request], None]]:
    """Return the request hooks for a blocking client whose requests start at `url`."""
    return [partial(_check, httpx.URL(url))] if is_confined and _is_guarded(url) else []


def async_redirect_hooks(url: str, *, is_confined: bool) -> list[Callable[[httpx.Request], Awaitable[None]]]:
    """Return the request hooks for an async client whose requests start at `url`."""
    return [partial(_check_in_thread, httpx.URL(url))] if is_confined and _is_guarded(url) else []


def _is_guarded(url: str) -> bool:
    """Return False for plain HTTP, which no confined entry can name. It is the worker's own server or hub mirror."""
    return url.lower().startswith("https:")


async def _check_in_thread(first: httpx.URL, request: httpx.Request) -> None:
    if not _is_same_server(first, request.url):
        await asyncio.to_thread(_check, first, request)


def _check(first: httpx.URL, request: httpx.Request) -> None:
    target = request.url
    if _is_same_server(first, target):
        return
    if target.scheme != "https" or _is_local(target.raw_host.decode()):
        raise RedirectRefused(
            f"it redirects to {target.scheme}://{target.netloc.decode()}, and a distributed entry may not reach plain HTTP, loopback or "
            "link-local addresses; put the entry in the workers' own files, or start them with --cluster-models trusted"
        )


def _is_same_server(first: httpx.URL, target: httpx.URL) -> bool:
    return (first.scheme, first.host, first.port) == (target.scheme, target.host, target.port)


def _is_local(host: str) -> bool:
    """Return whether any address of the host is loopback or link-local. Blocks."""
    if host.rstrip(".").rpartition(".")[2] == "localhost":
        return True
    try:
        found = socket.getaddrinfo(host.partition("%")[0], None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # only a proxy can reach it
        return False
    addresses = (ipaddress.ip_address(each[4][0]) for each in found)
    unmapped = (getattr(each, "ipv4_mapped", None) or each for each in addresses)
    return any(each.is_loopback or each.is_link_local or each.is_unspecified for each in unmapped)
