"""What the actors of one run share: the cluster, the calls made so far, and what is disturbing it."""

import asyncio
import itertools
import json
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, field

import httpx

from roost.client import AsyncClient
from roost.cluster.errors import RoostError
from virtual_cluster.loop import clock

HANG_S = 600.0
SETTLE_S = 45.0  # after a disturbance; keepalives, reconnects and backoffs have ended by then


@dataclass
class Call:
    """A request and its end. `error` is empty, "cancelled", "transport", or Roost's code in lower case."""

    name: str
    key: str
    gateway: object
    began_at: float
    ended_at: float = 0.0
    error: str = ""
    message: str = ""
    text: str = ""
    worker: str = ""
    tokens: tuple = ()  # of the prompt, of its cached part, and of the output
    body: dict = field(default_factory=dict)
    is_generation: bool = True

    def __str__(self):
        return f"{self.name} at {self.gateway.name}, begun at {self.began_at:.3f}: {self.error or 'ok'} {self.message[:300]}"


class World:
    def __init__(self, rng, cluster, duration_s):
        self.rng, self.cluster = rng, cluster
        self.ends_at = clock.now + duration_s
        self.pace = max(1.0, duration_s / 600)  # longer runs have longer pauses
        self.calls, self.violations, self.events = [], [], []
        self.secrets = {}  # by key
        self.entrances = list(cluster.gateways)  # as a load balancer has them
        self.http = httpx.AsyncClient(timeout=None, trust_env=False, verify=False, limits=httpx.Limits(max_keepalive_connections=0))
        self._disturbances = []  # each its start, its end and whether it is planned
        self._is_disturbed = asyncio.Event()
        self._numbers = itertools.count()

    async def pause(self, most_s):
        """Wait for a while, or until just after a disturbance has begun, when races are likeliest. Return whether the run goes on."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._is_disturbed.wait(), max(0.0, min(self.rng.uniform(0, most_s), self.ends_at - clock.now)))
            await asyncio.sleep(self.rng.uniform(0, 0.3))
        return clock.now < self.ends_at

    def check(self, holds, rule, detail):
        if not holds:
            self.violations.append(f"{rule}: at {clock.now:.3f}, {detail}")

    @contextmanager
    def disturbance(self, what, *, is_planned=False):
        self.events.append(f"{clock.now:.3f} {what}")
        self._disturbances.append(span := [clock.now, float("inf"), is_planned])
        self._is_disturbed.set()
        self._is_disturbed.clear()
        yield
        span[1] = clock.now

    def is_calm(self, since, *, with_planned=False):
        """Return whether nothing has disturbed the cluster since shortly before then. `with_planned` allows restarts and drains."""
        return all(end + SETTLE_S < since or (is_planned and with_planned) for _, end, is_planned in self._disturbances)

    def check_served(self, call):
        """Only an unplanned disturbance may fail a request. Return whether it was served."""
        may_fail = call.error == "cancelled" or not self.is_calm(call.began_at, with_planned=True)
        self.check(may_fail or not call.error, "a request is served", call)
        return not call.error

    async def _make(self, send, key, gateway=None, **fields):
        gateway = gateway or self.rng.choice(self.entrances)
        call = Call(f"call-{next(self._numbers)}", key, gateway, clock.now, **fields)
        self.calls.append(call)
        try:
            async with asyncio.timeout(HANG_S):
                await send(call)
        except httpx.TransportError as error:
            call.error, call.message = "transport", repr(error)
        except RoostError as error:
            call.error, call.message = error.reason.lower(), str(error)
        except TimeoutError:
            call.error = "hung"
        call.ended_at = clock.now
        self.check(call.error not in ("hung", "internal"), "a request ends", call)
        return call

    def _request(self, call, method, path, body):
        headers = {"authorization": f"Bearer {self.secrets[call.key]}", "x-request-id": call.name}
        return self.http.stream(method, f"http://{call.gateway.host}:8080/v1/{path}", json=body, headers=headers)

    async def send(self, key, method, path, body=None, gateway=None):
        """Make a call whose response is not streamed."""

        async def send(call):
            async with self._request(call, method, path, body) as response:
                call.worker = response.headers.get("x-roost-worker", "")
                _read(call, json.loads(await response.aread()))

        return await self._make(send, key, gateway, is_generation=method == "POST")

    async def stream(self, key, body, leaves_after):
        """Stream a chat, and hang up after that many characters."""

        async def send(call):
            ends = 0
            async with self._request(call, "POST", "chat/completions", body) as response:
                call.worker = response.headers.get("x-roost-worker", "")
                async with aclosing(response.aiter_lines()) as lines:
                    async for line in lines:
                        ends += line == "data: [DONE]"
                        if line.removeprefix("data: ").startswith("{"):
                            _read(call, json.loads(line.removeprefix("data: ")))
                        if len(call.text) >= leaves_after:
                            call.error = "cancelled"
                            return
            self.check(call.error or ends == 1, "a request ends once", f"{call}, {ends} times")

        return await self._make(send, key)

    async def stream_over_grpc(self, key, model, messages, max_tokens):
        async def send(call):
            async with AsyncClient(f"{call.gateway.host}:9080", self.secrets[key]) as client:
                events = [each async for each in client.stream_chat(model, messages, max_tokens=max_tokens)]
            [usage] = [each.finished.usage for each in events if each.HasField("finished")]
            call.text = "".join(each.delta.content for each in events)
            call.tokens = usage.prompt_tokens, usage.cached_tokens, usage.completion_tokens

        return await self._make(send, key)


def _read(call, body):
    """Take a response, or one event of a stream."""
    call.body = body
    if error := body.get("error"):
        call.error, call.message = str(error.get("code") or error.get("type")), error["message"]
    for choice in body.get("choices", ()):
        call.text += (choice.get("delta") or choice.get("message") or {}).get("content") or ""
    for item in body.get("output", ()):
        call.text += item["content"][0]["text"]
    if usage := body.get("usage"):
        prompt, output = ("prompt", "completion") if "choices" in body else ("input", "output")
        call.tokens = usage[f"{prompt}_tokens"], usage[f"{prompt}_tokens_details"]["cached_tokens"], usage[f"{output}_tokens"]
