"""A stand-in for the LoRA routes of vLLM and SGLang, written from their documented behaviour: `lora_stand_in.py ARGUMENTS...`.

A completion's text is a JSON object with the folder of the selected adapter and those of all loaded ones. As in the real servers, the
routes need their flags, a repeated load is an error, and so is a request for an adapter that is not loaded.
"""

import json
import os
import runpy
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

IS_VLLM = sys.argv[1] == "serve"
PREFIX = "/v1" if IS_VLLM else ""
NEEDS = ("--enable-lora",) if IS_VLLM else ("--enable-lora", "--max-lora-rank", "--lora-target-modules")
IS_ENABLED = set(NEEDS) <= set(sys.argv) and (not IS_VLLM or os.environ.get("VLLM_ALLOW_RUNTIME_LORA_UPDATING") == "True")
loaded = {}


def flag(name):
    return sys.argv[sys.argv.index(name) + 1]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(200 if self.path == "/health" else 404, "{}")

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/v1/completions":
            return self.complete(body)
        if IS_ENABLED and self.path == f"{PREFIX}/load_lora_adapter":
            folder = Path(body["lora_path"])
            rank = json.loads((folder / "adapter_config.json").read_text())["r"]
            if body["lora_name"] in loaded or rank > int(flag("--max-lora-rank")):
                return self.respond(400, '{"error": {"message": "cannot load the adapter"}}')
            loaded[body["lora_name"]] = folder.name
            return self.respond(200, "Success")
        if IS_ENABLED and self.path == f"{PREFIX}/unload_lora_adapter":
            return self.respond(200 if loaded.pop(body["lora_name"], None) else 404 if IS_VLLM else 400, "{}")
        return self.respond(404, "{}")

    def complete(self, body):
        name = body.get("lora_path") if not IS_VLLM else None if body["model"] == flag("--served-model-name") else body["model"]
        if name is not None and name not in loaded:
            return self.respond(404, '{"error": {"message": "no such adapter"}}')
        salt = {"salt": body["cache_salt"]} if "cache_salt" in body else {}
        facts = json.dumps({"adapter": loaded.get(name), "loaded": sorted(loaded.values()), **salt})
        chunk = json.dumps({"model": body["model"], "choices": [{"text": facts, "finish_reason": "stop"}]})
        return (
            self.respond(200, f"data: {chunk}\n\ndata: [DONE]\n\n", "text/event-stream") if body.get("stream") else self.respond(200, chunk)
        )

    def respond(self, status, text, content_type="application/json"):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


runpy.run_path(str(Path(__file__).with_name("stand_in_listener.py")))["listen"](Handler).serve_forever()
