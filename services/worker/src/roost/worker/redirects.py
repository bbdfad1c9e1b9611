"""Keep the source of a confined model from redirecting the worker to plain HTTP, or to an address that only its machine can reach.

The guard runs before each redirect is followed. A name that resolves differently after the check gains nothing, because the target
must still present a certificate for that name.
"""

import ipaddress
import os
import socket
from collections.abc import Callable, Mapping
from functools import partial

import aiohttp

from roost.infra.http.client import ALL_REDIRECTS, HttpClient, parse_url
from roost.infra.http.proxies import proxy_from_environment


class RedirectRefused(aiohttp.ClientError):
    """A source redirected to an address that a confined model may not use."""


def source_client(url: str, timeout_s: float, headers: Mapping[str, str], *, is_confined: bool) -> HttpClient:
    """Create a client for a model's files at `url`. It uses the environment's proxy, and follows the redirects that the model may take."""
    return HttpClient(
        headers,
        timeout_s=timeout_s,
        proxy_for=partial(proxy_from_environment, environment=os.environ),
        redirects=ALL_REDIRECTS,
        guard=redirect_guard(url, is_confined=is_confined),
        keeps_cookies=True,  # file hosts set one with their redirect
    )


def redirect_guard(url: str, *, is_confined: bool) -> Callable[[str], None] | None:
    """Return a blocking check of each URL that a request to `url` is redirected to. It raises RedirectRefused.

    Plain HTTP has none, since no confined entry can name it. It is the worker's own server or hub mirror.
    """
    return partial(_check, url) if is_confined and url.lower().startswith("https:") else None


def _check(first_url: str, target_url: str) -> None:
    first, target = parse_url(first_url), parse_url(target_url)
    if (first.scheme, first.raw_host, first.port) == (target.scheme, target.raw_host, target.port):
        return
    if target.scheme != "https" or _is_local(target.raw_host or ""):
        raise RedirectRefused(
            f"it redirects to {target.origin()}, and a distributed entry may not reach plain HTTP, loopback or "
            "link-local addresses; put the entry in the workers' own files, or start them with --cluster-models trusted"
        )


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
