"""A fake OpenAI completions server: `python -m roost.lab.chaos.stand_ins.model_server PORT`.

Its output depends only on the preceding text, so any instance can resume another's generation.
"""

import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

from roost.lab.chaos.stand_ins.behaviour import STALL_AFTER_TOKENS, Behaviour, SignalledBehaviour
from roost.worker.engines.interface import Sampling
from roost.worker.engines.simulated.engine import SimulatedText

MODEL: Final = "chaos"
TOKEN_S: Final = 0.01
STALL_S: Final = 60.0  # length of a stall; clients time out sooner


class FakeCompletionsHandler(BaseHTTPRequestHandler):
    """Stream simulated completions, or fail as the current failure mode dictates."""

    behaviour: SignalledBehaviour

    def do_GET(self) -> None:
        self._send_headers(200, "application/json")
        self.wfile.write(json.dumps({"data": [{"id": MODEL}]}).encode())

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.behaviour.mode is Behaviour.FAILING:
            self._send_headers(500, "application/json")
            self.wfile.write(b'{"error": {"message": "injected failure"}}')
            return
        self._send_headers(200, "text/event-stream")
        text = SimulatedText(MODEL, 0, request["prompt"], Sampling(max_tokens=1))
        last = request["max_tokens"] - 1
        for index in range(last + 1):
            if self.behaviour.mode is Behaviour.STALLING and index >= STALL_AFTER_TOKENS:
                threading.Event().wait(STALL_S)
            time.sleep(TOKEN_S)
            self._send_event(
                {"choices": [{"index": 0, "text": text.next_token().text, "finish_reason": "length" if index == last else None}]}
            )
        self.wfile.write(b"data: [DONE]\n\n")

    def _send_event(self, chunk: object) -> None:
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    def _send_headers(self, status: int, kind: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # the base class's parameter name
        del format, args


def main(port: str) -> None:
    FakeCompletionsHandler.behaviour = SignalledBehaviour()
    server = ThreadingHTTPServer(("127.0.0.1", int(port)), FakeCompletionsHandler)
    server.daemon_threads = True
    server.serve_forever()


if __name__ == "__main__":
    main(sys.argv[1])
