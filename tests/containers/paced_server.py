"""A stand-in for a model server with known times: `paced_server.py PORT START_S FOLDER`.

It reads a prompt for PREFILL_S, and then sends a token every TOKEN_S. Like llama.cpp's, a whole response states its prefill time. Files in
FOLDER steer it: `hold` keeps requests from starting, `slow` multiplies its time per token, `start` replaces START_S, and `waiting`
is the length of its own queue, which it states as vLLM does.
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PREFILL_S = 1.5
TOKEN_S = 0.25
TOKENS = 9


def number_in(name, default):
    path = Path(sys.argv[3], name)
    return float(path.read_text() or default) if path.exists() else default


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def begin(self, kind="application/json"):
        self.send_response(200)
        self.send_header("content-type", kind)
        self.end_headers()

    def do_GET(self):
        self.begin()
        if self.path != "/metrics":
            self.wfile.write(json.dumps({"data": [{"id": "chat", "owned_by": "vllm"}]}).encode())
            return
        self.wfile.write(b'vllm:cache_config_info{block_size="16",engine="0",num_gpu_blocks="27000"} 1.0\n')
        self.wfile.write(b'vllm:num_requests_waiting{engine="0"} %f\nvllm:kv_cache_usage_perc{engine="0"} 0.25\n' % number_in("waiting", 0))

    def do_POST(self):
        is_stream = json.loads(self.rfile.read(int(self.headers["content-length"]))).get("stream")
        while Path(sys.argv[3], "hold").exists():
            time.sleep(0.05)
        token_s, first_at = TOKEN_S * number_in("slow", 1), time.monotonic() + PREFILL_S
        usage = {"prompt_tokens": 9, "completion_tokens": TOKENS}
        if not is_stream:
            time.sleep(PREFILL_S + token_s * (TOKENS - 1))
            choice = {"index": 0, "message": {"role": "assistant", "content": " a" * TOKENS}, "finish_reason": "length"}
            self.begin()
            self.wfile.write(
                json.dumps({"choices": [choice], "usage": usage, "timings": {"prompt_n": 9, "prompt_ms": 1000 * PREFILL_S}}).encode()
            )
            return
        self.begin("text/event-stream")
        for number in range(TOKENS):
            time.sleep(max(0.0, first_at + number * token_s - time.monotonic()))
            self.wfile.write(b'data: {"choices": [{"index": 0, "delta": {"content": " a"}}]}\n\n')
        last = {"choices": [{"index": 0, "delta": {}, "finish_reason": "length"}], "usage": usage}
        self.wfile.write(f"data: {json.dumps(last)}\n\ndata: [DONE]\n\n".encode())


if __name__ == "__main__":
    time.sleep(number_in("start", float(sys.argv[2])))
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
