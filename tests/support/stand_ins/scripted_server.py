"""A stand-in for a model server. It records each request and responds as the test's `script` says."""

import json
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass
class Received:
    method: str
    path: str
    headers: dict
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


class ScriptedHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if self.path == "/v1/models":
            self.reply({"data": [{"id": "upstream", "owned_by": self.server.owner, **dict(self.server.listed)}]})
        elif self.path == "/metrics":
            self.reply(b'vllm:cache_config_info{block_size="16",engine="0",num_gpu_blocks="27000"} 1.0\n')
        else:
            self.do_POST()

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.request_seen = Received(self.command, self.path, {name.lower(): value for name, value in self.headers.items()}, body)
        self.server.received.append(self.request_seen)
        with suppress(ConnectionError):
            self.server.script(self)

    def reply(self, value, status=200, headers=()):
        body = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.send_response(status)
        for name, text in {"content-type": "application/json", "content-length": len(body), **dict(headers)}.items():
            self.send_header(name, str(text))
        self.end_headers()
        self.wfile.write(body)

    def stream(self, events, *, is_whole=True):
        """Send each event, a dict or bytes. A stream that is not whole ends like that of a server that crashed."""
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for event in events:
            data = event if isinstance(event, bytes) else f"data: {json.dumps(event)}\n\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))
        self.close_connection = not is_whole
        if is_whole:
            self.wfile.write(b"0\r\n\r\n")

    def log_message(self, *_):
        pass


class ScriptedServer(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128
    listed = ()  # further fields of its model's entry

    def handle_error(self, *_):
        """Ignore the connections that a killed worker resets."""


@contextmanager
def scripted_server(owner="vllm", **listed):
    with ScriptedServer(("127.0.0.1", 0), ScriptedHandler) as server:
        server.owner, server.listed = owner, listed
        server.received, server.script = [], lambda call: call.reply({})
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
