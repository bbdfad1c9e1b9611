"""A stand-in for a vLLM server that sleeps through vLLM's own classes, on `stand_in_cuda`: `weights_stand_in.py SITE FOLDER ARGUMENTS`.

A completion is a hash of the prompt and of every byte of the weights, of the `runtime` pool's constants, and of the adapter's slot if the
request names one. As in real models, a buffer among the weights and one in the `runtime` pool keep the last prompt.
Each start adds its process id to FOLDER/starts. A file in FOLDER switches on the fault of its name.
FOLDER/start_s holds the seconds that a start then takes.
"""

import errno
import hashlib
import itertools
import json
import os
import random
import runpy
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from stand_in_cuda import StandInCuda, new_worker
from stand_in_listener import listen

MIB = 2**20
SITE, FOLDER = sys.argv[1], Path(sys.argv[2])
FLAGS = dict(itertools.pairwise(sys.argv))
NAME = FLAGS["--served-model-name"]

ledger = runpy.run_path(str(Path(__file__).parents[4] / "tests/support/stand_in_gpus/ledger.py"))["Ledger"]()
cuda = StandInCuda(SITE)
cuda.on_change = lambda size_bytes: ledger.allocate(ledger.visible()[0], size_bytes)
worker = new_worker(FLAGS.get("--sleep-mode-backend", "cumem"), FLAGS.get("--worker-extension-cls", ""))
weights = [cuda.allocate("weights", size * MIB) for size in (2, 36, 2)]
slot, embeddings = (cuda.allocate("weights", 2 * MIB) for _ in range(2))
constants, tokens = (cuda.allocate("runtime", 2 * MIB) for _ in range(2))
cache = cuda.allocate("kv_cache", 2 * MIB)
randomness = random.Random(NAME)
for memory in (*weights, constants):
    memory[:] = randomness.randbytes(len(memory))
engine, state = threading.Lock(), {"is_sleeping": False}


def has(fault):
    return (FOLDER / fault).exists()


def write_to_disk(descriptor, data, offset, write=os.pwrite):
    if has("full_disk") and offset > 8 * MIB:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return write(descriptor, data, offset)


def complete(body):
    prompt, digest = body["prompt"].encode(), hashlib.sha256()
    for memory in (embeddings, tokens, cache):
        memory[: len(prompt)] = prompt
    for memory in (prompt, *weights, constants, b"" if body["model"] == NAME else slot):
        digest.update(memory)
    return {"choices": [{"text": digest.hexdigest(), "finish_reason": "stop"}]}


def sleep(_):
    worker.sleep_mode_backend.suspend()
    state["is_sleeping"] = True


def wake(_):
    if has("dead_engine"):  # vLLM then stops listening, and waits for this call
        listener.shutdown()
        listener.socket.close()
    if has("hung_wake") or has("dead_engine"):
        threading.Event().wait()
    worker.sleep_mode_backend.resume(None)
    if has("wrong_wake"):  # outside the weights, so no checksum shows it
        constants[0] ^= 1
    state["is_sleeping"] = False


def load_adapter(body):
    slot[:] = random.Random(Path(body["lora_path"], "adapter_model.safetensors").read_bytes()).randbytes(len(slot))


ROUTES = {
    "/v1/completions": complete,
    "/v1/load_lora_adapter": load_adapter,
    "/v1/unload_lora_adapter": lambda _: None,
    "/sleep": sleep,
    "/wake_up": wake,
    "/collective_rpc": lambda body: {"results": [getattr(worker, body["method"])(*body["args"])]},
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        version = (FOLDER / "version").read_text() if has("version") else "1"
        known = {"/health": {}, "/is_sleeping": state, "/version": {"version": version}}
        self.respond(200 if self.path in known else 404, known.get(self.path))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if (route := ROUTES.get(self.path.partition("?")[0])) is None:
            return self.respond(404, None)
        try:
            with engine:
                reply = route(body)
        except (OSError, RuntimeError, MemoryError) as error:
            return self.respond(500, {"error": {"message": str(error)}})
        return self.respond(200, reply, is_stream=body.get("stream"))

    def respond(self, status, reply, *, is_stream=False):
        data = (f"data: {json.dumps(reply)}\n\ndata: [DONE]\n\n" if is_stream else json.dumps(reply or {})).encode()
        self.send_response(status)
        self.send_header("content-type", "text/event-stream" if is_stream else "application/json")
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


os.pwrite = write_to_disk
with (FOLDER / "starts").open("a") as starts:
    starts.write(f"{os.getpid()}\n")
if has("start_s"):
    time.sleep(float((FOLDER / "start_s").read_text()))
listener = listen(Handler)
listener.serve_forever()
threading.Event().wait()
