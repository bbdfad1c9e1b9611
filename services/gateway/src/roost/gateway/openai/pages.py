"""Which web pages may call the HTTP API from a browser: others are kept from it, also where it listens on this machine alone."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Final

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

# What is served by this machine, and what is no web page: no site can give itself such an origin.
_HERE: Final = r"https?://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?|(app|capacitor|file|tauri|vscode-file|vscode-webview)://.*"
_READABLE: Final = ("retry-after", "retry-after-ms", "x-request-id", "x-roost-action", "x-roost-worker", "x-should-retry")


class _Pages(CORSMiddleware):
    """Only the head of an answer passes through it: each token would pay a twentieth of its time for nothing."""

    async def simple_response(self, scope: Scope, receive: Receive, send: Send, request_headers: Headers) -> None:
        def sent(message: Message) -> Awaitable[None]:
            return self.send(message, send, request_headers) if message["type"] == "http.response.start" else send(message)

        await self.app(scope, receive, sent)


def for_pages(application: ASGIApp, origins: Sequence[str]) -> ASGIApp:
    """The application, for pages of this machine and of `origins`, such as "https://chat.example.org"; "*" is any."""
    return _Pages(
        application,
        allow_origins=origins,
        allow_origin_regex=_HERE,
        allow_methods=("GET", "POST"),
        allow_headers=("*",),
        allow_private_network=True,
        expose_headers=_READABLE,
    )
