"""Send a chaos trial's requests through a gateway's OpenAI API, as a plain HTTP client that never retries."""

import json
from collections.abc import AsyncGenerator

import aiohttp

from roost.cluster.errors import RoostError
from roost.gateway.text_client import Token
from roost.infra.http.client import HttpClient


class HttpRequestFailed(RoostError):
    """The gateway rejected a request, or its stream broke off."""

    reason = "HTTP_REQUEST_FAILED"


class CompletionsClient:
    """A client of `/v1/completions`. HTTP streams do not number their tokens, so a lost or repeated token makes the later ones wrong."""

    def __init__(self, http: HttpClient, url: str) -> None:
        self._url = f"{url}/v1/completions"
        self._http = http

    async def generate(self, model: str, prompt: str, *, max_tokens: int, timeout_s: float) -> AsyncGenerator[Token]:
        """Yield each piece of text as a token. Raises HttpRequestFailed."""
        body = {"model": model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "stream": True}
        index, lines = 0, []
        try:
            async with await self._http.send("POST", self._url, json_body=body, timeout_s=timeout_s) as response:
                async for raw in response.content:
                    line = raw.decode().strip()
                    if line == "data: [DONE]":
                        return
                    event = json.loads(line.removeprefix("data: ")) if line.startswith("data: ") else {}
                    if text := "".join(choice["text"] for choice in event.get("choices", ())):
                        yield Token(index, text)
                        index += 1
                    elif "choices" not in event:
                        lines.append(line)
        except aiohttp.ClientError as error:
            raise HttpRequestFailed(repr(error)) from error
        raise HttpRequestFailed(f"status {response.status} after {index} tokens: {' '.join(lines).strip()[-300:]}")
