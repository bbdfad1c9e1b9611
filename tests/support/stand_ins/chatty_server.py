"""A stand-in for a sampling model server: `chatty_server.py PORT`. It streams `max_tokens` random words, so no rerun repeats them."""

import json
import secrets
import socket
import sys
import time
from collections.abc import Iterator

from scripted_server import ScriptedHandler, ScriptedServer

TOKEN_S = 0.05


def words(count: int) -> Iterator[object]:
    chunk = {"id": "1", "object": "chat.completion.chunk", "model": "upstream"}
    for number in range(count):
        time.sleep(TOKEN_S if number else 0)
        yield {**chunk, "choices": [{"index": 0, "delta": {"content": f" {secrets.token_hex(4)}"}}]}
    yield {**chunk, "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
    yield b"data: [DONE]\n\n"


def answer(call):
    call.server.received.clear()
    call.stream(words(json.loads(call.request_seen.body or "{}").get("max_tokens", 1)))


if __name__ == "__main__":
    socket.getfqdn = str  # a host without a name server would wait for one
    with ScriptedServer(("", int(sys.argv[1])), ScriptedHandler) as server:
        server.owner, server.received, server.script = "vllm", [], answer
        print("ready", flush=True)
        server.serve_forever()
