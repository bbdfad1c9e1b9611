"""Restrict which web origins may call the HTTP API from a browser. The check applies even if the gateway listens only on localhost."""

import re
from collections.abc import Awaitable
from typing import Final

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from roost.cluster.errors import NotAllowed
from roost.gateway.http.call import header
from roost.infra.auth.host_header import is_public_name

# Pages on localhost, and desktop apps. A remote site cannot have such an origin.
_LOCAL_ORIGIN: Final = re.compile(
    r"https?://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?|(app|capacitor|file|tauri|vscode-file|vscode-webview)://.*"
)
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_MAX_QUOTED: Final = 200  # characters of a rejected origin
_EXPOSED_HEADERS: Final = (
    "retry-after",
    "retry-after-ms",
    "x-request-id",
    "x-roost-action",
    "x-roost-warning",
    "x-roost-worker",
    "x-should-retry",
)


class AllowedOrigins:
    """The origins whose pages may call the API: local ones, and those in `--origins`."""

    def __init__(self, listed: str) -> None:
        """Parse comma-separated origins such as "https://chat.example.org"; "*" allows any."""
        self._listed = frozenset(_normalized(origin) for origin in listed.split(",") if origin.strip())
        self.allows_any = "*" in self._listed

    def allows(self, origin: str) -> bool:
        """Return whether pages of `origin` may call the API."""
        origin = _normalized(origin)
        return self.allows_any or origin in self._listed or _LOCAL_ORIGIN.fullmatch(origin) is not None

    def check(self, scope: Scope, *, needs_credential: bool) -> None:
        """Raise NotAllowed if the request comes from a web page whose origin is not allowed.

        CORS is not enough: it stops the page from reading the response, but the request would still run.
        """
        origin = header(scope, b"origin") or _implied_origin(scope)
        if origin is None and not needs_credential and _may_be_rebound(scope):
            origin = f"{scope['scheme']}://{header(scope, b'host')}"
        if origin is not None and not self.allows(origin):
            raise NotAllowed(f"a web page of origin {origin[:_MAX_QUOTED]}", "call this gateway: add the origin to --origins")


class _StreamingCors(CORSMiddleware):
    """CORS middleware that processes only a response's headers and skips its body chunks, to avoid overhead on each streamed token."""

    async def simple_response(self, scope: Scope, receive: Receive, send: Send, request_headers: Headers) -> None:
        def send_with_cors(message: Message) -> Awaitable[None]:
            return self.send(message, send, request_headers) if message["type"] == "http.response.start" else send(message)

        await self.app(scope, receive, send_with_cors)


def with_cors(application: ASGIApp, origins: AllowedOrigins) -> ASGIApp:
    """Add CORS headers and answer preflights for allowed origins. Other origins go straight to `application`, which rejects them."""
    cors = _StreamingCors(
        application,
        allow_origins=("*",) if origins.allows_any else (),
        allow_origin_regex=".*",  # only allowed origins reach it
        allow_methods=("GET", "POST", "DELETE"),
        allow_headers=("*",),
        allow_private_network=True,
        expose_headers=_EXPOSED_HEADERS,
    )

    def routed(scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:  # not a coroutine, which every token would pass
        origin = header(scope, b"origin")
        return (cors if origin and origins.allows(origin) else application)(scope, receive, send)

    return routed


def _normalized(origin: str) -> str:
    """Spell an origin as browsers do: in lower case, without a path or a default port."""
    scheme, separator, rest = origin.strip().lower().partition("://")
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    return scheme + separator + authority.removesuffix(_DEFAULT_PORTS.get(scheme, ""))


def _implied_origin(scope: Scope) -> str | None:
    """Infer which web origin sent a request that has no Origin header. Return None if the request did not come from a web page.

    Browsers omit Origin only from GET and HEAD requests. Sec-Fetch-Site is checked first, but browsers send it only to HTTPS and loopback
    URLs. A DNS rebinding attack therefore has neither header, and is recognised by Referer or User-Agent. Sec-Fetch-Mode is no proof of a
    browser, because Node's fetch sends it too.
    """
    site = header(scope, b"sec-fetch-site")
    if site == "none" or (not site and scope["method"] not in ("GET", "HEAD")):  # "none": the user entered the URL
        return None
    referer, host = _normalized(header(scope, b"referer")), header(scope, b"host").lower()
    if site == "same-origin":
        return referer or f"https://{host}"
    if site:
        return referer or "null"
    if _is_address(host):
        return None
    if "Gecko" in header(scope, b"user-agent"):  # every browser engine says so; PowerShell, which also says "Mozilla", does not
        return referer or f"{scope['scheme']}://{host}"
    return referer if referer.partition("://")[2] == host else None


def _may_be_rebound(scope: Scope) -> bool:
    """Return whether a request may come from a page that has hidden its Referer and changed its User-Agent.

    A page cannot remove Accept-Language, or add Sec-Fetch-Mode. Apple's HTTP library looks the same, so this is only a suspicion.
    """
    if scope["method"] not in ("GET", "HEAD"):
        return False
    names = {name for name, _ in scope["headers"]}
    return (
        b"accept-language" in names and names.isdisjoint((b"sec-fetch-mode", b"sec-fetch-site")) and is_public_name(header(scope, b"host"))
    )


def _is_address(host: str) -> bool:
    """Return whether a Host header is an IP address or empty. Such a request cannot be a DNS rebinding attack."""
    return re.fullmatch(r"([0-9.]*|\[[0-9a-f:.]+\])(:\d+)?", host) is not None
