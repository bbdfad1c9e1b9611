"""Serve a tiny model on a real llama.cpp through a worker, send it HTTP requests, and read their responses."""

import json
import random
import shutil

import pytest
from installed_servers import SEARCH_PATH
from one_call import run_on, text_request
from server_worker import worker_with
from tiny_gguf import TINY_KINDS

from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import DONE, split_events

PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
ON_PRESET = pytest.param("dense", PRESET, marks=pytest.mark.skipif(not PROGRAM, reason="needs llama-server"), id="preset")
CHAT, COMPLETIONS, NATIVE = "/v1/chat/completions", "/v1/completions", "/completion"
# A random model has many near ties, which the rounding of a float16 cache would decide differently in batches of other sizes.
# Its small heads are also several times faster without flash attention.
EXACT = 'options = { flash_attn = "off", cache_type_k = "f32", cache_type_v = "f32" }'
EXACT_PRESET = 'args = ["-fa", "off", "-ctk", "f32", "-ctv", "f32"]'
WORDS_GRAMMAR = 'root ::= (" " [b-d] [aeiou])+'


def serving(folder, kind="dense", keys="", trained=4096):
    keys = f"{keys}\n{EXACT_PRESET}" if keys else EXACT
    path = TINY_KINDS[kind](folder / "m.gguf", only_words=True, trained=trained)
    return worker_with(folder, f'[models.m]\nsource = "path:{path}"\n{keys}\n', memory="2GB", threads=1)


def words(count, seed=0):
    rng = random.Random(seed)
    return " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(count))


def prompt_fields(path, text):
    return {"messages": [{"role": "user", "content": text}]} if path == CHAT else {"prompt": text}


async def post(running, path, owner="", **fields):
    """Return a response's events, or the whole response as the only one, and what the worker has counted."""
    http = HttpRequest(path, json.dumps(fields).encode(), is_stream=bool(fields.get("stream")))
    events = [event async for event in run_on(running.runtime, text_request(model="m", http=http, owner=owner))]
    chunks = [event for event in events if isinstance(event, HttpChunk)]
    body = b"".join(chunk.body for chunk in chunks)
    assert [chunk.status for chunk in chunks if chunk.status] == [200], body
    if not fields.get("stream"):
        return [json.loads(body)], events[-1]
    assert body.count(DONE) == (path != NATIVE)
    return [data for _, data in split_events(body) if data is not None], events[-1]


def text_of(results, index=0):
    choices = [choice for result in results for choice in result.get("choices", [result]) if choice.get("index", 0) == index]
    holders = [choice.get("delta") or choice.get("message") or choice for choice in choices]
    return "".join(holder.get("content") or holder.get("text") or "" for holder in holders)


def endings_of(results):
    return [choice["finish_reason"] for result in results for choice in result.get("choices", ()) if choice.get("finish_reason")]


def events_named(logs, name):
    return [line for line in logs if line["event"] == name]
