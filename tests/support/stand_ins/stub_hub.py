"""A stub of a model hub and file server: serves files by path, with range requests and the hub's headers.

It can break connections and require a token, and it records its requests.
"""

import hashlib
import json
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


@dataclass
class StubHub:
    """Serves `files` by path.

    The next responses use the statuses in `refusals` (0 for a normal response), or end after the byte counts in `breaks`. `token` is
    required if set. Ranges start `early_bytes` before the requested offset, as with block caches.
    """

    files: dict[str, bytes] = field(default_factory=dict)
    refusals: list[int] = field(default_factory=list)
    breaks: list[int] = field(default_factory=list)
    stalls_at: int = 0  # a longer response sends this many bytes, and then waits until it is set to 0
    token: str = ""
    early_bytes: int = 0
    false_digest: str = ""
    sent_bytes: int = 0
    asked: list[str] = field(default_factory=list)
    address: str = ""

    def publish(self, repository: str, name: str, content: bytes) -> None:
        """Publish a file on a repository's main branch."""
        for revision in ("main", COMMIT):
            self.files[f"/{repository}/resolve/{revision}/{name}"] = content

    def tree(self, path: str) -> bytes | None:
        """Return the hub's list of a repository's files, if `path` asks for one."""
        found = re.fullmatch(r"/api/models/(.+)/tree/([^/]+)", path)
        start = f"/{found[1]}/resolve/{found[2]}/" if found else "-"
        files = [
            {"type": "file", "path": name[len(start) :], "size": len(data)} for name, data in self.files.items() if name.startswith(start)
        ]
        return json.dumps(files).encode() if files else None

    def environment(self, folder: Path) -> dict[str, str]:
        """Return this process's environment, pointed at this hub, with the hub library's cache in `folder`."""
        plain = {name: value for name, value in os.environ.items() if not name.startswith("HF_") and "proxy" not in name.lower()}
        return {**plain, "HF_ENDPOINT": self.address, "HF_HOME": str(folder / "hf")}


COMMIT = "1" * 40


@contextmanager
def stub_hub() -> Iterator[StubHub]:
    hub = StubHub()

    class Handler(BaseHTTPRequestHandler):
        server_version = "stub-hub"
        protocol_version = "HTTP/1.1"

        def log_message(self, *_: object) -> None: ...

        def do_HEAD(self) -> None:
            self._respond(is_body_wanted=False)

        def do_GET(self) -> None:
            self._respond(is_body_wanted=True)

        def _refuse(self, status: int, code: str = "") -> None:
            self.send_response(status)
            self.send_header("Content-Length", "0")
            if code:
                self.send_header("X-Error-Code", code)
                self.send_header("X-Error-Message", f"the stub says {code}")
            self.end_headers()

        def _respond(self, *, is_body_wanted: bool) -> None:
            path = self.path.partition("?")[0]
            hub.asked.append(f"{self.command} {path} {self.headers.get('Range', '')}".strip())
            if (content := hub.files.get(path)) is None:
                content = hub.tree(path)
            if hub.token and self.headers.get("Authorization") != f"Bearer {hub.token}":
                self._refuse(401, "GatedRepo")
            elif content is None:
                self._refuse(404, "EntryNotFound")
            elif hub.refusals and (status := hub.refusals.pop(0)):
                self._refuse(status)
            else:
                self._send(content, is_body_wanted=is_body_wanted)

        def _send(self, content: bytes, *, is_body_wanted: bool) -> None:
            digest = hub.false_digest or hashlib.sha256(content).hexdigest()
            is_same = self.headers.get("If-Range", f'"{digest}"') == f'"{digest}"'
            found = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "") if is_same else "")
            begin = int(found[1]) - hub.early_bytes if found else 0
            if begin >= len(content) > 0:
                self.send_response(416)
                self.send_header("Content-Range", f"bytes */{len(content)}")
                self.send_header("Content-Length", "0")
                self.end_headers()
                return
            rest = content[begin : int(found[2]) + 1 if found and found[2] else None]
            self.send_response(206 if found else 200)
            self.send_header("ETag", f'"{digest}"')
            self.send_header("X-Linked-Etag", f'"{digest}"')
            self.send_header("X-Linked-Size", str(len(content)))
            self.send_header("X-Repo-Commit", [*re.findall(r"/resolve/([0-9a-f]{40})/", self.path), COMMIT][0])
            self.send_header("Accept-Ranges", "bytes")
            if found:
                self.send_header("Content-Range", f"bytes {begin}-{begin + len(rest) - 1}/{len(content)}")
            self.send_header("Content-Length", str(len(rest)))
            self.end_headers()
            if not is_body_wanted:
                return
            if hub.breaks:
                rest = rest[: hub.breaks.pop(0)]
                self.close_connection = True
            if 0 < (stalls_at := hub.stalls_at) < len(rest) and "Range" not in self.headers:
                self.wfile.write(rest[:stalls_at])
                hub.sent_bytes += stalls_at
                while hub.stalls_at:
                    time.sleep(0.02)
                self.close_connection = True
                return
            self.wfile.write(rest)
            hub.sent_bytes += len(rest)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    hub.address = f"http://127.0.0.1:{server.server_address[1]}"
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield hub
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
