"""A stand-in for the process of llama.cpp's server, with slots that can be saved and restored. Its replies follow the real one's.

A token has 4 characters. An answer depends only on the last question, so that a client can tell whether it is whole.
"""

import asyncio
import json
import os
import zlib
from contextlib import closing, suppress
from pathlib import Path
from typing import ClassVar
from urllib.parse import urlsplit

from virtual_cluster.loop import Process, clock, current

PREFILL_S, TOKEN_S = 0.004, 0.05  # for one token
BATCH_TOKENS = 128  # between two reports of progress


def answer_to(question, count):
    return "".join(f" {zlib.crc32(f'{question}{number}'.encode()) % 1000:03}" for number in range(count))


def text_of(message):
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(part["text"] for part in content)


def render(messages):
    """Apply the template. A last message of the assistant is continued."""
    is_continued = messages[-1]["role"] == "assistant"
    earlier = messages[:-1] if is_continued else messages
    parts = [f"<{each['role'][:2]}>{text_of(each)}" for each in earlier]
    return "".join(part + "." * (-len(part) % 4) for part in parts) + "<as>" + (text_of(messages[-1]) if is_continued else "")


def tokenize(text):
    return [int.from_bytes(text[at : at + 4].encode()) for at in range(0, len(text), 4)]


class Slot:
    def __init__(self):
        self.tokens = []
        self.lock = asyncio.Lock()


class LlamaProcess:
    """Has the interface of `ChildProcess`. `running` lists those that serve, and `overflows` those whose KV cache was exceeded."""

    running: ClassVar = {}
    overflows: ClassVar = []
    pid = 2**22 + 1  # which no process has

    def __init__(self):
        self.parent = current.get()
        self._process = Process(f"llama.cpp of {self.parent.name}", self.parent.host)
        self._slots = []
        self._command = self._receive = self._died = self._lent = None
        self.parent.resources[self] = None

    @classmethod
    async def spawn(cls, *_, **__):
        return cls()

    @property
    def is_running(self):
        return not self._process.is_dead

    def report_to(self, receive, died, _):
        self._receive, self._died = receive, died

    def send(self, command):
        self._command = command
        self._slots = [Slot() for _ in range(command["parallel"])]
        self._process.start(self._load())

    async def _load(self):
        loop = asyncio.get_running_loop()
        await asyncio.sleep(loop.rng.uniform(1.0, 3.0))
        server = await asyncio.start_server(self._serve, self._process.host, 0, limit=1 << 22)
        self.running[self] = None
        address = "http://{}:{}".format(*server.sockets[0].getsockname())
        ready = {"is": "ready", "address": address, "fingerprint": "engine=llama-server", "borrowed_path": "/lent", "sizes": "[]"}
        loop.call_soon(self._receive, {**ready, "gpu_count": 0}, context=self.parent.context.copy())

    def abort(self):
        self._process.kill()
        self.running.pop(self, None)
        self.parent.resources.pop(self, None)

    def crash(self):
        self.abort()
        asyncio.get_running_loop().call_later(0.01, self._died, "it was killed by SIGKILL", context=self.parent.context.copy())

    async def kill(self):
        self.abort()

    async def lend_file(self, descriptor):
        self._lent = os.pread(descriptor, 1 << 22, 0) if os.fstat(descriptor).st_size else None

    def cpu_ticks(self):
        return int(100 * clock.now)

    def is_stopped(self):
        return False

    def stderr_summary(self):
        return ""

    async def _serve(self, reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                length = head.partition("content-length: ")[2].partition("\r")[0]
                body = json.loads(await reader.readexactly(int(length or 0)) or "{}")
                reply = await self._respond(urlsplit(head.split()[1]), body, reader, writer)
                if reply is not None:
                    content = json.dumps(reply).encode()
                    status = reply["error"]["code"] if "error" in reply else 200
                    writer.write(b"HTTP/1.1 %d OK\r\nContent-Type: application/json\r\n" % status)
                    writer.write(b"Content-Length: %d\r\n\r\n%s" % (len(content), content))

    async def _respond(self, url, body, reader, writer):
        if url.path == "/v1/chat/completions":
            return await self._chat(body, reader, writer)
        if url.path == "/completion":
            async with (slot := self._slots[body["id_slot"]]).lock:
                if body["prompt"] == [[]]:  # the real one keeps the slot's tokens
                    return {"content": ""}
                return {"timings": await self._prefill(slot, body["prompt"], body, lambda _: None)}
        if url.query:
            async with (slot := self._slots[int(url.path.rpartition("/")[2])]).lock:
                return await self._change_slot(slot, url.query.removeprefix("action="), body)
        slots = [
            {"id": at, "is_processing": each.lock.locked(), "n_prompt_tokens": len(each.tokens)} for at, each in enumerate(self._slots)
        ]
        replies = {
            "/apply-template": lambda: {"prompt": render(body["messages"])},
            "/tokenize": lambda: {"tokens": tokenize(body["content"])},
            "/slots": lambda: slots,
            "/props": lambda: {"build_info": "stand-in"},
            "/health": lambda: {"status": "ok"},
        }
        return replies.get(url.path, lambda: {"error": {"code": 404, "message": "File Not Found", "type": "not_found_error"}})()

    async def _change_slot(self, slot, action, body):
        if action == "erase":
            count, slot.tokens = len(slot.tokens), []
            return {"n_erased": count}
        seconds = asyncio.get_running_loop().rng.uniform(0.02, 0.4)
        await asyncio.sleep(seconds)
        file = Path(self._command["slot_folder"], body["filename"])
        try:
            if action == "save":
                written = file.write_bytes(json.dumps(slot.tokens).encode())
                return {"n_saved": len(slot.tokens), "n_written": written, "timings": {"save_ms": 1000 * seconds}}
            slot.tokens = json.loads(self._lent if file.is_symlink() else file.read_bytes())
        except OSError, TypeError, ValueError:
            slot.tokens = []
            return {"error": {"code": 400, "message": "Unable to restore slot", "type": "invalid_request_error"}}
        return {"n_restored": len(slot.tokens), "timings": {"restore_ms": 1000 * seconds}}

    def _store(self, slot, tokens):
        slot.tokens = tokens
        capacity = self._command["cache_tokens"] or self._command["context_tokens"] * len(self._slots)
        if sum(len(each.tokens) for each in self._slots if each.lock.locked()) > capacity:  # the real one fails every request
            self.overflows.append(self._process.name)

    async def _prefill(self, slot, prompt, body, on_progress):
        shared = len(os.path.commonprefix([slot.tokens, prompt[:-1]])) if body.get("cache_prompt", True) else 0
        began_at = clock.now
        for done in range(shared, len(prompt), BATCH_TOKENS):
            self._store(slot, prompt[:done])
            on_progress({"total": len(prompt), "cache": shared, "processed": done, "time_ms": 1000 * (clock.now - began_at)})
            await asyncio.sleep(PREFILL_S * min(BATCH_TOKENS, len(prompt) - done))
        self._store(slot, list(prompt))
        return {"cache_n": shared, "prompt_n": len(prompt) - shared, "prompt_ms": 1000 * (clock.now - began_at)}

    async def _chat(self, body, reader, writer):
        messages, is_stream = body["messages"], body.get("stream")
        question = next(text_of(each) for each in reversed(messages) if each["role"] == "user")
        begun = text_of(messages[-1]) if messages[-1]["role"] == "assistant" else ""
        count = body.get("n_predict") or body.get("max_tokens") or body["max_completion_tokens"]
        answer = answer_to(question, len(begun) // 4 + count)[len(begun) :]
        identity = {"created": 1, "id": f"chatcmpl-{os.urandom(8).hex()}", "model": "m"}

        def send(text):
            if reader.at_eof() or writer.is_closing():
                raise ConnectionResetError
            if is_stream:
                writer.write(b"%x\r\n%s\r\n" % (len(text), text.encode()))

        def event(delta, reason=None, **more):
            choices = [] if delta is None else [{"finish_reason": reason, "index": 0, "delta": delta}]
            send(f"data: {json.dumps({'choices': choices, **identity, 'object': 'chat.completion.chunk', **more})}\n\n")

        def on_progress(progress):
            if body.get("return_progress"):
                event({"role": "assistant", "content": None}, prompt_progress=progress)

        number = body.get("id_slot", -1)
        slot = self._slots[number] if number >= 0 else min(self._slots, key=lambda each: each.lock.locked())
        async with slot.lock:
            if is_stream:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n")
            timings = await self._prefill(slot, prompt := tokenize(render(messages)), body, on_progress)
            event({"role": "assistant", "content": None})
            for done in range(1, count + 1):
                timings |= {"predicted_n": done, "predicted_ms": 1000 * TOKEN_S * done, "predicted_per_second": 1 / TOKEN_S}
                event({"content": answer[4 * done - 4 : 4 * done]}, **({"timings": timings} if body.get("timings_per_token") else {}))
                self._store(slot, prompt + tokenize(answer[: 4 * done - 4]))
                await asyncio.sleep(TOKEN_S)
        usage = {"completion_tokens": count, "prompt_tokens": len(prompt), "total_tokens": len(prompt) + count}
        usage["prompt_tokens_details"] = {"cached_tokens": timings["cache_n"]}
        if not is_stream:
            choice = {"finish_reason": "length", "index": 0, "message": {"role": "assistant", "content": answer}}
            return {"choices": [choice], **identity, "object": "chat.completion", "usage": usage, "timings": timings}
        if body.get("stream_options", {}).get("include_usage"):
            event({}, "length")
            event(None, usage=usage, timings=timings)
        else:
            event({}, "length", timings=timings)
        send("data: [DONE]\n\n")
        send("")
        return None
