"""A stand-in for a model server that the `command` engine starts: `stand_in_server.py PORT [FAULT[=VALUE]...]`.
With the real servers' flags for their address, PORT is ignored.

A completion's text is a JSON object with the server's arguments, environment and process ids. The prompt "crash" kills the server,
"grow=MB" makes it allocate memory, and "count=N" gets the numbers up to N. For prompts that make it freeze or take time, see `delay`.

On stand-in GPUs, `vram=MB` takes that much in all, divided among the visible cards, and the prompt "vram=MB" takes more.
With --gpu-memory-utilization or --mem-fraction-static it sizes its memory as vLLM or SGLang does, and makes their checks; see `profile`.
`vllm=0.36`, the default with `kv`, takes what is free of its fraction. `vllm=0.32` refuses to start unless all of it is free.
Only long prompts take `activations=BYTES` of each card, by default 1 GB with `kv`. If the card lacks them, the server dies.
`gate=FILE` holds up that step until the file exists. `fail_once=FILE` exits with the file's text, and removes the file.
`download=FILE` keeps writing to a file until the gate opens.
`kv=FIXED_BYTES,TOKEN_BYTES,CONTEXT` gives it a KV cache as vLLM has, with its errors, listing and metrics; a token is a word.
`counts_tokens` adds the route /tokenize.
`mamba_blocks=N` and `unknown_flag=FLAG` make it fail as vLLM does for a hybrid model's batch, and for a flag that it lacks.
With their sleep flags it also has their sleep routes, which move that memory to the host. `refuse=PATH` makes such a route fail.
"""

import fcntl
import itertools
import json
import os
import runpy
import signal
import struct
import subprocess
import sys
import termios
import threading
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path

FAULTS = dict(word.partition("=")[::2] for word in sys.argv[2:])
FLAGS = dict(itertools.pairwise(sys.argv))
IS_SGLANG = "--mem-fraction-static" in FLAGS
MEASURES_CACHE = FAULTS.get("vllm", "0.36" if "kv" in FAULTS else "0.32") != "0.32"
ACTIVATION_BYTES = int(FAULTS.get("activations", 10**9 if "kv" in FAULTS else 0))
STEP_TOKENS = 8192  # the longest step of a prefill
MARGIN_BYTES = 2**30  # that vLLM 0.36 leaves free on a card of a real size
held = [b"x" * int(FAULTS.get("mb", 0)) * 1_000_000]
gpus = None
if "GPU_STAND_IN_FOLDER" in os.environ:
    gpus = runpy.run_path(str(Path(__file__).parents[4] / "tests/support/stand_in_gpus/ledger.py"))["Ledger"]()


def take_vram(megabytes):
    for card in gpus.visible():
        gpus.allocate(card, int(megabytes) * 1_000_000 // len(gpus.visible()))


def free_bytes():
    return {card: gpus.cards[card]["total"] - gpus.used(card) for card in gpus.visible() if gpus.cards[card]["total"]} if gpus else {}


def profile():
    """Return the server's share of each card, in bytes.

    vLLM takes a fraction of the total, and mistakes other processes' changes during its start for its own. SGLang takes a fraction of what
    is free on its fullest card, and by default refuses cards that differ by over 10%.
    """
    vllm, sglang = (float(FLAGS.get(flag, 0)) for flag in ("--gpu-memory-utilization", "--mem-fraction-static"))
    if ("kv" in FAULTS or "--tensor-parallel-size" in FLAGS) and not (vllm or sglang):
        vllm = 1.0 if MEASURES_CACHE else 0.92
    hip, cuda = (os.environ.get(f"{vendor}_VISIBLE_DEVICES") for vendor in ("HIP", "CUDA"))
    if vllm and hip and cuda and hip != cuda:
        sys.exit("ValueError: Inconsistent GPU visibility env vars")
    if vllm and FLAGS.get("--max-lora-rank", "16") not in ("1", "8", "16", "32", "64", "128", "256", "320", "512"):
        sys.exit("argument --max-lora-rank: invalid choice")
    if (vllm or sglang) and gpus and (error := gpus.openable()[1]):
        sys.exit(f"RuntimeError: CUDA error: {error}")
    for card in free_bytes() if vllm or sglang else ():
        gpus.allocate(card, 0)
    before = free_bytes()
    while "gate" in FAULTS and not Path(FAULTS["gate"]).exists():
        time.sleep(0.01)
    if sglang and before:
        if min(before.values()) < 0.9 * max(before.values()) and os.environ.get("SGLANG_ENABLE_TP_MEMORY_INBALANCE_CHECK") != "0":
            sys.exit("RuntimeError: The memory capacity is unbalanced.")
        return dict.fromkeys(before, int(sglang * min(before.values())))
    if vllm and free_bytes() != before:
        sys.exit("AssertionError: Error in memory profiling.")
    shares = {card: vllm_share(vllm, gpus.cards[card]["total"], free) for card, free in before.items() if vllm}
    return dict.fromkeys(shares, min(shares.values(), default=0))  # every card gets the smallest cache


def vllm_share(fraction, total, free):
    wanted = int(fraction * total)
    if MEASURES_CACHE:
        return min(wanted, free - (MARGIN_BYTES if total > 4 * MARGIN_BYTES else 0))
    if free < wanted:
        sys.exit(f"ValueError: Free memory on device cuda:0 on startup is less than desired GPU memory utilization ({fraction}).")
    return wanted


def fit_cache():
    """Return the tokens of the KV cache, and the context that --max-model-len -1 then gives."""
    if FAULTS.get("unknown_flag") in sys.argv:
        sys.exit(f"vllm: error: unrecognized arguments: {FAULTS['unknown_flag']}")
    if "kv" not in FAULTS:
        return 0, 0
    fixed_bytes, token_bytes, context = map(int, FAULTS["kv"].split(","))
    tokens = (sum(reserved.values()) - fixed_bytes) // token_bytes
    if tokens <= 0:
        sys.exit("ValueError: No available memory for the cache blocks.")
    if int(FLAGS.get("--max-num-seqs", 0)) > int(FAULTS.get("mamba_blocks", 1024)):
        sys.exit(f"ValueError: max_num_seqs ({FLAGS['--max-num-seqs']}) exceeds available Mamba cache blocks ({FAULTS['mamba_blocks']}).")
    return tokens, min(tokens, context)


def take_fraction(times=1):
    """Take the share, or give it back. vLLM's share includes its activations, and SGLang's come on top."""
    for card, size_bytes in reserved.items():
        gpus.allocate(card, times * (size_bytes if IS_SGLANG else size_bytes - ACTIVATION_BYTES))


def take_activations(tokens):
    """Take what the longest step of this prefill needs. PyTorch keeps that memory for later steps."""
    with allocating:
        for card in reserved:
            more_bytes = max(0, ACTIVATION_BYTES * min(tokens, STEP_TOKENS) // STEP_TOKENS - activations.get(card, 0))
            gpus.allocate(card, more_bytes)
            activations[card] = activations.get(card, 0) + more_bytes


def sleep():
    weights_on_host.append(b"x" * 30_000_000)
    take_fraction(-1)
    while activations:
        card, size_bytes = activations.popitem()
        gpus.allocate(card, -size_bytes)


def wake():
    take_fraction()
    weights_on_host.clear()


weights_on_host, sleep_routes, activations = [], {}, {}
if "--enable-sleep-mode" in FAULTS and os.environ.get("VLLM_SERVER_DEV_MODE") == "1":
    sleep_routes = {"/sleep?level=1": sleep, "/wake_up": wake}
if "--enable-memory-saver" in FAULTS and "--enable-weights-cpu-backup" in FAULTS:
    sleep_routes = {"/release_memory_occupation": sleep, "/resume_memory_occupation": wake}


is_frozen, prefill_ended, engine, allocating = threading.Event(), threading.Event(), threading.Lock(), threading.Lock()


def delay(prompt):
    """Hold up one request ("wait=S") or all ("prefill=S" while idle, "compute=S" while busy). "after prefill" waits for a prefill."""
    kind, _, seconds = prompt.partition(" ")[0].partition("=")
    if prompt == "after prefill":
        prefill_ended.wait()
    if kind == "wait":
        time.sleep(float(seconds))
    with engine:
        until = time.monotonic() + (float(seconds) if kind in ("prefill", "compute") else 0)
        while time.monotonic() < until:
            if kind == "prefill":
                time.sleep(0.1)
    if kind == "prefill":
        prefill_ended.set()
        time.sleep(1)  # the requests that it held up respond first


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/is_sleeping" and "/sleep?level=1" in sleep_routes:
            self.respond(200, json.dumps({"is_sleeping": bool(weights_on_host)}).encode())
            return
        if self.path == "/v1/models" and cache_tokens:
            name = FLAGS["--served-model-name"]
            self.respond(200, json.dumps({"data": [{"id": name, "owned_by": "vllm", "max_model_len": context_tokens}]}).encode())
            return
        if self.path == "/metrics" and cache_tokens:
            self.respond(200, f'vllm:cache_config_info{{kv_cache_size_tokens="{cache_tokens}"}} 1.0\n'.encode(), "text/plain")
            return
        if self.path == "/v1/models" and "owner" in FAULTS:
            self.respond(200, json.dumps({"data": [{"id": "a", "owned_by": FAULTS["owner"]}]}).encode())
            return
        self.respond(404 if self.path != "/health" else 503 if "never_ready" in FAULTS else 200, b"{}")

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path in sleep_routes:
            is_rejected = FAULTS.get("refuse") == self.path.partition("?")[0]
            if not is_rejected:
                sleep_routes[self.path]()
            self.respond(500 if is_rejected else 200, b"{}")
            return
        if weights_on_host or "prompt" not in body:
            self.respond(404, b"{}")
            return
        if self.path == "/tokenize" and "counts_tokens" in FAULTS:
            self.respond(200, json.dumps({"count": len(body["prompt"].split())}).encode())
            return
        if 0 < context_tokens <= len(body["prompt"].split()):
            message = f"This model's maximum context length is {context_tokens} tokens. However, your prompt contains at least "
            self.respond(400, json.dumps({"error": {"message": f"{message}{context_tokens + 1} input tokens"}}).encode())
            return
        if is_frozen.is_set() or body["prompt"].startswith("freeze"):
            self.freeze(body)
        delay(body["prompt"])
        if body["prompt"] == "crash" or "STAND_IN_CRASHES" in os.environ:
            print("a private prompt", flush=True)
            os._exit(7)
        if body["prompt"] == "hang":
            signal.raise_signal(signal.SIGSTOP)  # to this thread, which could otherwise respond before the process stops
        if body["prompt"].startswith("grow="):
            held.append(b"x" * int(body["prompt"][5:]) * 1_000_000)
        try:
            take_activations(len(body["prompt"].split()))
            if body["prompt"].startswith("vram="):
                take_vram(body["prompt"][5:])
        except MemoryError as error:  # llama.cpp aborts, and vLLM's engine dies
            print(error, flush=True)
            os._exit(1)
        facts = {"argv": sys.argv[2:], "env": dict(os.environ), "model": body["model"], "key": self.headers["authorization"]}
        facts |= {"pid": os.getpid(), "salt": body.get("cache_salt"), "cache_tokens": cache_tokens, "priority": body.get("priority")}
        chunk = {"choices": [{"text": os.environ.get("VLLM_STAND_IN_TEXT") or json.dumps(facts), "finish_reason": "stop"}]}
        if body["prompt"].startswith("count="):
            self.count(body)
            return
        if body.get("stream") is False:
            self.respond(200, json.dumps(chunk).encode())
            return
        self.respond(200, f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n".encode(), "text/event-stream")

    def count(self, body):
        """Go on counting from the prompt's last number, as far as the limit and the context allow. Like vLLM, end with the usage."""
        first, *begun = body["prompt"].split()
        wanted = int(first.removeprefix("count=")) - len(begun)
        tokens = min(wanted, body.get("max_tokens") or wanted, context_tokens - 1 - len(begun))
        words = [f" {len(begun) + number + 1}" for number in range(tokens)]
        usage = {"prompt_tokens": 1 + len(begun), "completion_tokens": tokens}
        ending = {"text": words.pop(), "finish_reason": "stop" if tokens == wanted else "length"}
        if not body.get("stream"):
            self.respond(200, json.dumps({"choices": [ending | {"text": "".join(words) + ending["text"]}], "usage": usage}).encode())
            return
        events = [{"choices": [{"text": "".join(part)}]} for part in itertools.batched(words, 1000, strict=False)]
        events += [{"choices": [ending]}, {"choices": [], "usage": usage}]
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        for number, event in enumerate([*map(json.dumps, events), "[DONE]"]):
            self.wfile.write(f"data: {event}\n\n".encode())
            if not number:  # a real stream has begun long before it ends
                self.wait_until_read()

    def wait_until_read(self):
        while sys.platform == "linux" and struct.unpack("i", fcntl.ioctl(self.connection, termios.TIOCOUTQ, bytes(4)))[0]:
            time.sleep(0.01)
        time.sleep(0.3)

    def freeze(self, body):
        """Stop generating for good. As with vLLM, GET requests still succeed and streams still get their headers."""
        is_frozen.set()
        if body.get("stream"):
            self.send_response(200)
            self.send_header("content-type", "text/event-stream")
            self.end_headers()
        if body["prompt"] == "freeze midway":
            self.wfile.write(b'data: {"choices": [{"text": "One"}]}\n\n')
        threading.Event().wait()

    def respond(self, status, body, content_type="application/json"):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


if "ignore_term" in FAULTS:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
if "daemon" in FAULTS:  # a grandchild that leaves the process group, loses its parent and ignores SIGTERM
    code = "import os, signal, time; signal.signal(15, signal.SIG_IGN); os.setsid(); os.fork() or time.sleep(900)"
    subprocess.run([sys.executable, "-c", code], check=True)
print("stand-in is starting", flush=True)
if "exit" in FAULTS:
    sys.exit("unknown flag --bad")
if "vram" in FAULTS:
    take_vram(FAULTS["vram"])
if "fail_once" in FAULTS and (cause := Path(FAULTS["fail_once"])).exists():
    print(cause.read_text())
    cause.unlink()
    sys.exit(1)
if "download" in FAULTS:
    with Path(FAULTS["download"]).open("wb", buffering=0) as partial:
        while not Path(FAULTS["gate"]).exists():
            partial.write(b"x")
            time.sleep(0.01)
reserved = profile()
cache_tokens, context_tokens = fit_cache()
take_fraction()
listen = runpy.run_path(str(Path(__file__).with_name("stand_in_listener.py")))["listen"]
server = listen(Handler, sys.argv[1], FAULTS.get("host", "127.0.0.1"))
print("stand-in is listening", flush=True)
server.serve_forever()
