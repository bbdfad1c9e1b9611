"""Send the requests of `roost traffic --gateway URL` as the turns of chats, through a gateway's OpenAI API.

A chat that ends frees its model, as `ollama stop` does. So models swap, and the other chats are saved and restored, however much memory
the workers have.
"""

import json
from collections import Counter, defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, Final

lazy import aiohttp

from roost.cli.traffic.generator import ChatFailed
from roost.cluster.errors import InvalidField
from roost.cluster.values import table
from roost.cluster.worker_state import CacheResult
from roost.flow.stream_events import Completed, FinishReason, Timings, Usage
from roost.gateway.text_client import Token
from roost.infra.tls import TlsFiles
lazy from roost.infra.http.client import HttpClient, check_status, parse_url, trusted_certificates

TURNS: Final = 4  # of one chat
CHATS_PER_MODEL: Final = 2  # these take turns; concurrent requests start more
CALL_TIMEOUT_S: Final = 10.0
SMALL_MODELS: Final = ("smollm2-135m-instruct", "smollm2-135m-instruct-q4_k_m", "smollm2-135m-instruct-q4_0")
# Workers save only conversations of a few hundred tokens or more.
_SYSTEM_PROMPT: Final = " ".join(f"Rule {number}: continue the story in one short sentence." for number in range(1, 25))

Chat = list[dict[str, str]]


@asynccontextmanager
async def chat_caller(url: str, tls: TlsFiles | None, api_key: str) -> AsyncIterator[ChatCaller]:
    """Open a caller of the gateway at `url`. Without `api_key`, it sends the token of `tls`. Raises InvalidField."""
    files = tls or TlsFiles()
    if tls is not None:  # as for gRPC, these files turn TLS on, so that a token never travels in plain text
        url = url.replace("http://", "https://", 1)
    context = trusted_certificates()
    try:
        if files.authority is not None:
            context.load_verify_locations(files.authority)
        if files.certificate is not None:
            context.load_cert_chain(files.certificate, files.key)
        if files.token is not None and not api_key:
            api_key = files.token.read_text("utf-8-sig").strip()
        parse_url(url)
    except (OSError, ValueError) as error:
        raise InvalidField("gateway", f"cannot be called with this URL, key and TLS files: {error}") from error
    if not (api_key.isascii() and api_key.isprintable()):
        raise InvalidField("gateway", "cannot be called with this key, which has characters that no key has")
    headers = {"authorization": f"Bearer {api_key}"} if api_key else {}
    async with HttpClient(headers, timeout_s=CALL_TIMEOUT_S, tls=lambda: context) as http:
        yield ChatCaller(http, url.rstrip("/").removesuffix("/v1"))


class ChatCaller:
    """Holds the open chats of each model, on a client that the caller owns."""

    def __init__(self, http: HttpClient, url: str) -> None:
        self._url = url
        self._http = http
        self._idle: defaultdict[str, deque[Chat]] = defaultdict(deque)
        self._running: Counter[str] = Counter()
        self._to_free: set[str] = set()

    async def models(self) -> tuple[str, ...]:
        """Return the gateway's model names. Raises InvalidField if no gateway responds, or ChatFailed."""
        try:
            reply = await self._http.call("GET", f"{self._url}/v1/models")
            if reply.status == 401:
                raise InvalidField("gateway", "needs a valid API key; set ROOST_API_KEY")
            return tuple(model["id"] for model in _parse(reply.body)["data"])
        except (aiohttp.ClientError, ValueError, KeyError) as error:
            why = f"no gateway answers at {self._url} ({error}); give its HTTP port, by default 8080"
            raise InvalidField("gateway", why) from error

    async def default_models(self) -> tuple[str, ...]:
        """Return the small built-in models if the gateway serves them, and otherwise all that it lists. Raises as `models` does."""
        listed = await self.models()
        with suppress(aiohttp.ClientError):
            if (await self._http.call("GET", f"{self._url}/v1/models/{SMALL_MODELS[-1]}")).status == 200:
                return SMALL_MODELS
        return listed

    async def generate(self, model: str, prompt: str, *, max_tokens: int, timeout_s: float) -> AsyncGenerator[Token | Completed]:
        """Add `prompt` to one of the model's chats, and yield the response's tokens and then its totals. Raises ChatFailed."""
        idle = self._idle[model]
        chat = idle.popleft() if len(idle) >= CHATS_PER_MODEL else [{"role": "system", "content": _SYSTEM_PROMPT}]
        chat.append({"role": "user", "content": prompt})
        text = ""
        self._running[model] += 1
        try:
            async with aclosing(self._stream(model, chat, max_tokens, timeout_s)) as events:
                async for event in events:
                    if isinstance(event, Token):
                        text += event.text
                    yield event
        except (aiohttp.ClientError, ValueError) as error:
            raise ChatFailed("NO_RESPONSE", str(error)) from error
        finally:
            self._running[model] -= 1
        chat.append({"role": "assistant", "content": text})
        if len(chat) < 2 * TURNS:
            idle.append(chat)
        else:
            self._to_free.add(model)
        await self._free_if_idle(model)

    async def _free_if_idle(self, model: str) -> None:
        """Unload a model whose chat has ended. While other turns run, the next request would cancel that unload."""
        if model not in self._to_free or self._running[model]:
            return
        self._to_free.remove(model)
        with suppress(aiohttp.ClientError):  # the turn itself has succeeded
            await self._http.call("POST", f"{self._url}/api/generate", json_body={"model": model, "keep_alive": 0})

    async def _stream(self, model: str, chat: Chat, max_tokens: int, timeout_s: float) -> AsyncGenerator[Token | Completed]:
        body = {"model": model, "messages": chat, "max_tokens": max_tokens, "stream": True, "stream_options": {"include_usage": True}}
        headers = {"x-roost-timeout": str(timeout_s)}
        usage = Usage()
        index = 0
        url = f"{self._url}/v1/chat/completions"
        async with await self._http.send("POST", url, json_body=body, headers=headers, timeout_s=timeout_s + CALL_TIMEOUT_S) as response:
            if response.status != 200:
                _parse(await response.read())
                check_status(response)
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                chunk = _parse(line.removeprefix(b"data: "))
                if counts := chunk.get("usage"):
                    usage = Usage(counts["prompt_tokens"], counts["completion_tokens"])
                for choice in chunk.get("choices", ()):
                    has_output = any(value for name, value in choice["delta"].items() if name != "role")
                    if not (has_output or choice.get("finish_reason")):  # a gateway sends such chunks during a long wait
                        continue
                    yield Token(index, choice["delta"].get("content") or "")
                    index += 1
        reason = FinishReason.LENGTH if usage.completion_tokens >= max_tokens else FinishReason.STOP
        cache = CacheResult.HIT if response.headers.get("x-roost-action") == "serve" else CacheResult.COLD_START
        yield Completed(reason, usage, Timings(), cache)


def _parse(text: bytes) -> dict[str, Any]:
    """Parse a response or one of its events. Raises ValueError, or ChatFailed if it holds an error."""
    document = dict(table(json.loads(text)))
    if error := table(document.get("error")):
        raise ChatFailed(str(error.get("code")).upper(), str(error.get("message")))
    return document
