"""Where a stand-in server listens. As in the real ones, that is a port, `--uds PATH`, or a `--host` that ends with .sock."""

import itertools
import socketserver
import sys
from http.server import ThreadingHTTPServer


class UnixServer(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True
    request_queue_size = 2048  # as uvicorn's


def listen(handler, port="", host="127.0.0.1"):
    flags = dict(itertools.pairwise(sys.argv))
    path = flags.get("--uds") or flags.get("--host", "")
    if port.endswith(".sock") or path.endswith(".sock"):
        return UnixServer(path or port, handler)
    return ThreadingHTTPServer((host, int(flags.get("--port", port))), handler)
