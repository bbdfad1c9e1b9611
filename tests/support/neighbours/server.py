"""A stand-in for the processes of vLLM and SGLang, which takes its memory in the order and by the rules of their source.

A token has 4 characters. An answer runs to its limit, unless the question has "length=TOKENS". To add a fault, name it in `FAULTS`
and act on it in the step where the real server meets it.
"""

import asyncio
import itertools
import json
import math
import re
from contextlib import closing, suppress
from pathlib import Path

from virtual_cluster.llama import answer_to, text_of
from virtual_cluster.loop import Process, clock, current

from neighbours import cards
from neighbours.models import CHAT, EMBED, GRAPH_BYTES, RERANK, TRANSCRIBE
from roost.worker.engines.command.parking.server_parking import ParkingSupport, ServerParking
from roost.worker.engines.command.server_process import ProcessUse

CONTEXT_BYTES = 500_000_000  # on each card, outside the fraction
NCCL_BYTES = 400_000_000  # on each of several cards, outside the fraction
MARGIN_BYTES = 2**30  # that vLLM 0.36 leaves free
STEP_TOKENS = 8192  # the longest step of a prefill, which takes all activations
PREFILL_S, TOKEN_S = 5e-5, 2.0  # for one token; slow tokens keep a server busy with few events
BURST_TOKENS = 5000  # in each event of an answer with a length
SLEEP_S = 3.0
PARK_S = 1.7
WAKE_FAULTS = ("hang", "wrong", "error")
SOCKET_PORT = 1  # a Unix socket is a host of the virtual network
FAULTS = {
    "hub": "OSError: We couldn't connect to 'https://huggingface.co' to load the files",
    "disk": "OSError: [Errno 28] No space left on device",
    "code": "ValueError: The repository contains custom code. Please pass the argument `trust_remote_code=True`",
    "hang": "",
}


class StartFailed(Exception):
    pass


class Server:
    """Has the interface of `ServerProcess`. It tells `world` what happens to it."""

    world = None
    _pids = itertools.count(2**22 + 1)  # which no process has

    def __init__(self, line, environment, _stop_timeout_s, log, _folder, **_):
        words = [part for word in line.command for part in (word.split("=", 1) if word.startswith("--") else [word])]
        self.flags = {flag.replace("_", "-"): value for flag, value in itertools.pairwise([*words, ""])}
        self.model = self.world.models[Path(self.flags.get("--model-path") or self.flags["serve"]).name]
        self.is_sglang = self.model.preset == "sglang"
        self.worker = current.get()
        self.cards = [cards.by_worker[self.worker.name][int(each)] for each in environment["CUDA_VISIBLE_DEVICES"].split(",")]
        self.log, self.pid, self.exit_code = log, next(self._pids), None
        self.ended = asyncio.get_running_loop().create_future()
        self.started_at, self.ended_at = clock.now, math.inf
        self.is_ready = self.is_asleep = self.is_stopping = False
        self.freeze = ""  # "process", as by SIGSTOP, or "engine", whose front end still responds
        self.tried_at = []  # when it got requests after it was found silent
        self.given_up_at = math.inf  # when its worker first gave up a request since it froze
        self.cache_tokens = self.context_tokens = 0
        self.given_bytes = 0  # of each card: what it holds once it has had a long prompt
        self._activation_bytes = self._moved_bytes = 0
        self._key = self.flags.get("--api-key") or environment.get("VLLM_API_KEY")
        self._address = (self.flags["--uds"], SOCKET_PORT) if "--uds" in self.flags else ("127.0.0.1", int(self.flags["--port"]))
        self._busy_s, self._measured_at, self._requests = 0.0, clock.now, 0
        self._is_hung = self._is_corrupt = False
        self.file_bytes = self.parked_bytes = self.wakes = 0
        self.wake_fault = ""  # one of WAKE_FAULTS
        self._process = Process(str(self), self.worker.host)
        self.model.servers.append(self)
        self._process.start(self._run())

    def __str__(self):
        return f"server {self.pid % 2**22} of {self.model.name} on {','.join(map(str, self.cards))}"

    @property
    def is_serving(self):
        return self.is_ready and not (self.is_asleep or self.is_stopping or self.ended.done())

    @property
    def can_sleep(self):
        return "--enable-sleep-mode" in self.flags or "--enable-memory-saver" in self.flags

    def claim_on(self, card):
        """Return the bytes of a card that it holds, or may take without asking."""
        return card.held.get(self, 0) if self.is_asleep else max(self.given_bytes, card.held.get(self, 0))

    # --- the process ---

    def measure(self):
        is_loading = not (self.is_ready or self._is_hung)
        if (is_loading or self._requests) and not self.freeze:
            self._busy_s += clock.now - self._measured_at
        self._measured_at = clock.now
        return ProcessUse(2 * cards.GB + self._moved_bytes * len(self.cards) + self.parked_bytes, self._busy_s, 0, self.freeze == "process")

    def partial_downloads(self):
        return {}

    def listens_on(self, _):
        return self.is_ready

    def remove_if_orphaned(self, _folder):
        pass

    def kill(self):
        self._end("was stopped")

    async def stop(self):
        if not (self.is_stopping or self.ended.done()):
            self.world.on_stop(self)
            self.is_stopping = True
            asyncio.get_running_loop().call_later(1.0, self.kill)
        await asyncio.wait({self.ended})
        return True

    def fail(self, message):
        self.world.note(f"{self} fails: {message}")
        self.log.write(f"{message}\n".encode())
        self.exit_code = 1
        asyncio.get_running_loop().call_soon(self._end, "exited with code 1", context=self.worker.context.copy())

    def _end(self, why):
        if not self.ended.done():
            self._process.kill()
            for card in self.cards:
                card.held.pop(self, None)
            self.ended_at = clock.now
            self.ended.set_result(f"{self.model.preset} {why}")

    # --- its memory ---

    def _take(self, size_bytes):
        for card in self.cards:
            card.allocate(self, size_bytes)

    async def _run(self):
        self.world.note(f"{self} starts with {self._fraction()}")
        try:
            await self._start()
            await asyncio.start_server(self._serve, *self._address, limit=1 << 22)
        except (StartFailed, MemoryError, OSError) as error:
            self.fail(str(error))
        else:
            self.is_ready = True
            self.world.on_ready(self)

    def _fraction(self):
        default = 1.0 if self.world.measures_cache else 0.92
        return float(self.flags.get("--gpu-memory-utilization") or self.flags.get("--mem-fraction-static") or default)

    async def _start(self):
        kind, start_s, fraction = self.model.kind, self.world.start_s, self._fraction()
        await asyncio.sleep(0.3 * start_s)
        if message := FAULTS.get(self.model.fault):
            raise StartFailed(message)
        self._check_parallelism()
        self._take(CONTEXT_BYTES + (NCCL_BYTES if len(self.cards) > 1 else 0))
        first_free = {card: card.free for card in self.cards}
        if not (self.is_sglang or self.world.measures_cache) and any(card.free < fraction * card.usable for card in self.cards):
            raise StartFailed(
                f"ValueError: Free memory on device cuda:0 on startup is less than desired GPU memory utilization ({fraction})"
            )
        self._take(kind.weights_bytes / len(self.cards))
        if self.model.fault == "hang":
            self._is_hung = True
            await asyncio.Event().wait()
        await asyncio.sleep(0.7 * start_s)
        cache_bytes = self._sglang_cache(fraction, first_free) if self.is_sglang else self._vllm_cache(fraction, first_free)
        self._fit_context(cache_bytes * len(self.cards))
        self._take(cache_bytes)
        self.given_bytes = self.cards[0].held[self] + kind.activation_bytes

    def _check_parallelism(self):
        tensor_size = int(self.flags.get("--tensor-parallel-size") or self.flags.get("--tp-size") or 1)
        stages = int(self.flags.get("--pipeline-parallel-size") or self.flags.get("--pp-size") or 1)
        if tensor_size * stages != len(self.cards) or self.model.kind.config.get("num_attention_heads", 20) % tensor_size:
            raise StartFailed(f"ValueError: Total number of attention heads must be divisible by tensor parallel size ({tensor_size})")

    def _vllm_cache(self, fraction, first_free):
        """The cache gets the fraction of a card, less what has gone since the start and the activations, which are freed again."""
        peak_bytes = self.model.kind.activation_bytes
        self._take(GRAPH_BYTES + peak_bytes)
        self._take(-peak_bytes)
        if any(card.free > free for card, free in first_free.items()):
            raise StartFailed("AssertionError: Error in memory profiling.")
        limits = [fraction * card.usable - (free - card.free) for card, free in first_free.items()]
        if self.world.measures_cache:
            limits += [card.free - MARGIN_BYTES for card in self.cards]
        if min(limits) <= peak_bytes:
            raise StartFailed("ValueError: No available memory for the cache blocks.")
        return min(limits) - peak_bytes

    def _sglang_cache(self, fraction, first_free):
        """The weights and the cache get the fraction of what was free. Graphs and activations come on top."""
        cache_bytes = min(card.free for card in self.cards) - (1 - fraction) * min(first_free.values())
        if cache_bytes <= 0:
            raise StartFailed("ValueError: Loaded weights leave no GPU memory for the KV cache")
        self._take(GRAPH_BYTES)
        return cache_bytes

    def _fit_context(self, cache_bytes):
        model = self.model
        window_bytes = model.window_bytes(self.cards[0])
        held_tokens = int((cache_bytes - window_bytes) // model.token_bytes)
        stated_tokens = int(self.flags.get("--max-model-len") or self.flags.get("--context-length") or model.kind.context)
        if held_tokens < max(1, 0 if self.is_sglang else stated_tokens):
            raise StartFailed("ValueError: To serve at least one request with the model's max seq len, more KV cache is needed")
        self.context_tokens = min(held_tokens, model.kind.context if stated_tokens < 0 else stated_tokens)
        request_bytes = self.context_tokens * model.token_bytes + window_bytes
        self.cache_tokens = int(cache_bytes / request_bytes * self.context_tokens)  # vLLM counts whole requests

    def _take_activations(self, tokens):
        """PyTorch keeps what a step has taken."""
        more_bytes = max(0, int(self.model.kind.activation_bytes * min(1, tokens / STEP_TOKENS)) - self._activation_bytes)
        self._take(more_bytes)
        self._activation_bytes += more_bytes

    async def _sleep(self):
        self.world.on_sleep(self)
        self.is_asleep = True
        await asyncio.sleep(SLEEP_S)
        self._take(-self._activation_bytes)
        self._activation_bytes = 0
        self._freed_bytes = self.cards[0].held[self] - CONTEXT_BYTES - GRAPH_BYTES
        self._moved_bytes = 0 if self.file_bytes else int(self.model.kind.weights_bytes / len(self.cards))
        self._take(-self._freed_bytes)

    async def _wake(self):
        self.world.check(not self.parked_bytes, "9. a parked server is restored before its wake", str(self))
        self._take(self._freed_bytes)
        await asyncio.sleep(SLEEP_S)
        if self.wake_fault == "hang":
            await asyncio.Event().wait()
        if self.wake_fault == "error":
            return error(500, "A chunk of the weights' file has changed")
        self._is_corrupt = self.wake_fault == "wrong"
        self.is_asleep = False  # it keeps the RAM that it has pinned
        self.wakes += 1
        self.world.on_ready(self)
        return {}

    def _write_weights(self, command):
        """The plug-in's commands."""
        is_full = command == "write" and self.world.disk == "fills up"
        if command in ("write", "ram") and not is_full:
            self.file_bytes = int(self.model.kind.weights_bytes) if command == "write" else 0
        return {"results": [{"error": FAULTS["disk"] if is_full else "", "is_writing": False}]}

    async def park(self):
        self.world.note(f"{self} is parked")
        await asyncio.sleep(PARK_S)
        self.parked_bytes = self.cards[0].held.pop(self, 0)

    async def unpark(self, index):
        await asyncio.sleep(PARK_S / 2)
        if not self.ended.done():
            self.cards = [cards.by_worker[self.worker.name][index]]
            self._take(self.parked_bytes)
            self.parked_bytes = 0

    # --- HTTP ---

    async def _serve(self, reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                length = head.lower().partition("content-length: ")[2].partition("\r")[0]
                content = await reader.readexactly(int(length or 0))
                try:
                    reply = await self._respond(head, json.loads(content) if content[:1] == b"{" else {}, reader, writer)
                except MemoryError as error:
                    self.world.on_out_of_memory(self)
                    self.fail(str(error))
                    return
                if reply is not None:
                    text = (reply if isinstance(reply, str) else json.dumps(reply)).encode()
                    status = reply["error"]["code"] if isinstance(reply, dict) and "error" in reply else 200
                    writer.write(b"HTTP/1.1 %d OK\r\nContent-Type: application/json\r\n" % status)
                    writer.write(b"Content-Length: %d\r\n\r\n%s" % (len(text), text))

    async def _respond(self, head, body, reader, writer):  # noqa: PLR0911 - one for each route
        path, name = head.split()[1], self.flags["--served-model-name"]
        if path == f"/v1/{self.model.kind.route}":
            self.world.on_request(self, is_probe=body.get("max_tokens") == 1)
        elif self.freeze == "process":
            await reader.read()
            raise ConnectionResetError
        if self._key and path.startswith("/v1") and f"Bearer {self._key}\r" not in head:
            return error(401, "Unauthorized")
        if body.get("model", name) != name:
            return error(404, f"The model `{body['model']}` does not exist.")
        if path == f"/v1/{self.model.kind.route}":
            return await self._infer(body, reader, writer)
        if self.can_sleep and path in ("/sleep?level=1", "/release_memory_occupation"):
            return await self._sleep() or {}
        if self.can_sleep and path in ("/wake_up", "/resume_memory_occupation"):
            return await self._wake()
        if path == "/collective_rpc":
            return self._write_weights(body["args"][0])
        if path == "/v1/completions" and self.model.kind.route == CHAT:
            return {"choices": [{"text": "!!!!" if self._is_corrupt else " 5, 6"}]}
        listed_tokens = self.model.kind.context if self.is_sglang else self.context_tokens
        metric = "sglang:max_total_num_tokens %d\n" if self.is_sglang else 'vllm:cache_config_info{kv_cache_size_tokens="%d"} 1.0\n'
        replies = {
            "/health": {},
            "/tokenize": {"count": tokens_of(body), "max_model_len": self.context_tokens},
            "/metrics": metric % self.cache_tokens,
            "/is_sleeping": {"is_sleeping": self.is_asleep},
            "/v1/models": {"data": [{"id": name, "owned_by": self.model.preset, "max_model_len": listed_tokens}]},
        }
        return replies.get(path, error(404, "Not Found"))

    async def _infer(self, body, reader, writer):
        tokens, limit = tokens_of(body), self.context_tokens
        if tokens >= limit and self.is_sglang:
            return error(400, f"Input length ({tokens} tokens) exceeds the maximum allowed length ({limit} tokens). {too_long(limit)}")
        if tokens >= limit:
            return error(400, f"{too_long(limit)} However, your prompt contains at least {limit + 1} input tokens")
        if message := self._why_limit_too_high(tokens, limit_of(body)):
            return error(400, message)
        if body.get("stream") and self.freeze != "process":
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")
        self._requests += 1
        try:
            await self._compute(0, reader)
            self._take_activations(tokens)
            await self._compute(0.05 + PREFILL_S * tokens, reader)
            if self.model.kind.route == CHAT:
                return await self._generate(body, tokens, reader, writer)
        finally:
            self._requests -= 1
        replies = {
            EMBED: {"object": "list", "data": [{"object": "embedding", "index": 0, "embedding": [1.0]}]},
            RERANK: {"results": [{"index": 0, "relevance_score": 1.0}]},
            TRANSCRIBE: {"text": "Hello"},
        }
        return replies[self.model.kind.route]

    def _why_limit_too_high(self, tokens, max_tokens):
        """SGLang checks a limit against the model's context. vLLM 0.36 checks it alone, and older ones with the prompt."""
        context = self.model.kind.context if self.is_sglang else self.context_tokens
        if self.is_sglang and tokens + max_tokens > context:
            start = f"Requested token count exceeds the model's maximum context length of {context} tokens."
            return f"{start} You requested {tokens} tokens from the input messages and {max_tokens} tokens for the completion."
        if max_tokens > context:
            return f"max_tokens={max_tokens} cannot be greater than max_model_len=max_total_tokens={context}."
        if tokens + max_tokens > context and not self.world.measures_cache:
            return f"{too_long(context)} However, you requested {max_tokens} output tokens and your prompt contains {tokens} input tokens"
        return ""

    async def _compute(self, seconds, reader):
        await asyncio.sleep(seconds)
        if self.freeze:
            await reader.read()
            self.given_up_at = min(self.given_up_at, clock.now)
        if reader.at_eof():
            raise ConnectionResetError

    async def _generate(self, body, tokens, reader, writer):
        messages, count = body["messages"], min(limit_of(body) or math.inf, self.context_tokens - tokens)
        begun = text_of(messages[-1]) if messages[-1]["role"] == "assistant" else ""
        reason, step = "length", 1
        if stated := re.match(r"length=(\d+)", text_of(messages[0])):
            left, step = int(stated[1]) - len(begun) // 4, BURST_TOKENS
            count, reason = (left, "stop") if left <= count else (count, "length")
        answer = answer_to(text_of(messages[0])[:40], len(begun) // 4 + count)[len(begun) :]
        answer = "!" * len(answer) if self._is_corrupt else answer
        identity = {"id": "chatcmpl-1", "created": 1, "model": body["model"]}
        usage = {"prompt_tokens": tokens, "completion_tokens": count, "total_tokens": tokens + count}
        usage["prompt_tokens_details"] = {"cached_tokens": 0}

        def send(text):
            if body.get("stream"):
                writer.write(b"%x\r\n%s\r\n" % (len(text), text.encode()))

        def event(choices, **more):
            return f"data: {json.dumps({**identity, 'object': 'chat.completion.chunk', 'choices': choices, **more})}\n\n"

        for done in range(0, count, step):
            await self._compute(TOKEN_S if done else 0, reader)
            send(event([{"index": 0, "delta": {"content": answer[4 * done : 4 * (done + step)]}, "finish_reason": None}]))
        if not body.get("stream"):
            choice = {"index": 0, "message": {"role": "assistant", "content": answer}, "finish_reason": reason}
            return {**identity, "object": "chat.completion", "choices": [choice], "usage": usage}
        send(event([{"index": 0, "delta": {}, "finish_reason": reason}]) + event([], usage=usage) + "data: [DONE]\n\n")
        send("")
        return None


class StandInParking(ServerParking):
    """Stands in for the calls into the driver."""

    async def park(self):
        await self._process.park()

    async def unpark(self, device):
        await self._process.unpark(int(device.removeprefix("GPU-"), 16))
        self.device = device


def parking_support(spec, _):
    if Server.world.parking == "none" or spec.gpu_setup is None or len(spec.gpu_setup.devices) != 1:
        return ParkingSupport("the driver cannot park it")
    return ParkingSupport(may_move=Server.world.parking == "moves")


def limit_of(body):
    return body.get("max_tokens") or body.get("max_completion_tokens") or 0


def tokens_of(body):
    texts = [*map(text_of, body.get("messages", ())), str(body.get("input") or body.get("documents") or body.get("prompt") or "")]
    return 1 + sum(map(len, texts)) // 4


def too_long(limit):
    return f"This model's maximum context length is {limit} tokens."


def error(status, message):
    return {"error": {"message": message, "type": "BadRequestError", "code": status}}
