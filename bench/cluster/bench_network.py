"""Transfers on slow links against curl and nginx, and the cost of a worker that dials out.

`bench_network.py [--only WORD]`. It needs root, iproute2, nftables, curl and nginx. The hosts are network namespaces, the model server is
a stand-in, and the copied file has random bytes. Each figure is the median of the rounds.
"""

import argparse
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

import uvloop

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/gateway", "bench/support", "tests/support"))
import bench_request_path as request_path
from network_hosts import SUPPORT, Host, Network
from unique_ports import free_port

NODE = ".local/state/roost/node"
ENTRY = """[models.m{number}]
command = ["python", "{support}/stand_ins/chatty_server.py", "{{port}}", "{{file}}"]
source = "http://10.77.1.10:7001/m{number}.bin"
size = "100MB"
"""
NGINX = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
  access_log off; client_max_body_size 0; client_body_buffer_size 8m;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server {{
    listen 7443 ssl; ssl_certificate {node}/worker.pem; ssl_certificate_key {node}/node.key; root {folder};
    location /v1 {{ proxy_pass http://127.0.0.1:7000; }}
  }}
}}
"""


def timed(action: Callable[[], object]) -> float:
    began_at = time.monotonic()
    action()
    return time.monotonic() - began_at


def last_fetch_s(host: Host) -> float:
    return float(re.findall(r"model_fetched.*elapsed_s\W+([\d.]+)", (host.home / NODE / "logs/worker.log").read_text())[-1])


def start_nginx(host: Host) -> str:
    """Serve the benchmark's folder and the host's model server over TLS. Return curl's arguments for that, without a path."""
    (host.home / "nginx.conf").write_text(NGINX.format(node=host.home / NODE, folder=host.network.folder))
    host.start(f"nginx -e stderr -p {host.home} -c nginx.conf", "nginx.log")
    return f"curl -fsS --retry 5 --retry-connrefused --cacert {host.home / NODE}/authority.pem https://{host.address}:7443"


def large_request(folder: Path, stack: ExitStack, rounds: int) -> None:
    network = Network(folder, stack)
    far = network.host("far", "10.77.1.11")
    far.delay(0.08)
    network.join(far)
    direct = f"{start_nginx(far)}/v1/chat/completions -H Expect: --data-binary @body"
    assert network.chat() == "far"
    through_roost = network.curl(text="word " * 1_000_000, max_tokens=1)
    runs = []
    for _ in range(rounds):
        time.sleep(2)  # TCP's window shrinks again, as between a person's requests
        runs.append([timed(partial(network.first.run, each)) for each in (f"{through_roost} --fail", direct)])
    roost_s, curl_s = map(statistics.median, zip(*runs, strict=True))
    print(f"5 MB request at 80 ms: Roost {roost_s:.2f} s, curl {curl_s:.2f} s; {roost_s / curl_s:.2f} ×", flush=True)


def peer_copy(folder: Path, stack: ExitStack, rounds: int, *, mbit: int, round_trip_s: float) -> None:
    network = Network(folder, stack)
    source, target = network.host("source", "10.77.1.11"), network.host("target", "10.77.1.12")
    size_bytes = mbit * 1_000_000  # 8 s of the link
    hub = network.first.start(f"python -u -m http.server 7001 --directory {folder}", "hub.log")
    hub.printed("Serving")
    for host in source, target:
        network.join(host, "".join([ENTRY.format(number=each, support=SUPPORT) for each in range(rounds)]))
    curl = start_nginx(source)
    if round_trip_s:
        target.delay(round_trip_s)
    target.limit_rate(mbit)
    runs = []
    for number in range(rounds):
        (folder / f"m{number}.bin").write_bytes(os.urandom(size_bytes))
        network.roost(f"load m{number} --worker source")
        curl_s = timed(partial(target.run, f"{curl}/m{number}.bin --output copy"))
        (folder / f"m{number}.bin").unlink()  # only the peer has it now
        network.roost(f"load m{number} --worker target")
        runs.append((size_bytes / 1e6 / last_fetch_s(target), size_bytes / 1e6 / curl_s))
    roost, peer = map(statistics.median, zip(*runs, strict=True))
    link = f"{mbit} Mbit/s and {round_trip_s * 1000:g} ms"
    print(f"peer copy at {link}: Roost {roost:.1f} MB/s, nginx and curl {peer:.1f} MB/s; {roost / peer:.2f} ×", flush=True)


def dial_out(folder: Path, stack: ExitStack, rounds: int) -> None:
    certs = [sys.executable, "-m", "roost.cli", "certs"]
    for words in (("init", folder), ("add", folder, "worker", "w"), ("add", folder, "gateway", "g")):
        subprocess.run([*certs, *words, "--host", "localhost", "--host", "127.0.0.1"], check=True, capture_output=True)
    settings = {"ROOST_WORKER_NODE_ID": "w"}
    for prefix, holder in {"COORDINATOR_TLS": "coordinator", "WORKER_TLS": "worker-w", "GATEWAY_CLUSTER": "gateway-g"}.items():
        files = {"CERTIFICATE": f"{holder}.pem", "KEY": f"{holder}.key", "AUTHORITY": "authority.pem"}
        settings |= {f"ROOST_{prefix}_{kind}": str(folder / name) for kind, name in files.items()}
    server, clusters = free_port(), []
    stack.enter_context(request_path.process(folder / "server.log", sys.executable, request_path.__file__, "--serve", server))
    for advertised in (f"127.0.0.1:{free_port()}", ""):  # a closed port stands in for NAT
        with patch.dict(os.environ, settings, ROOST_WORKER_ADVERTISE=advertised):
            clusters.append(request_path.start_roost(stack, folder, server))
        uvloop.run(request_path.wait_ready("Roost", clusters[-1][0]))
    assert "dialled_out" in (folder / "roost.log").read_text()
    runs = [[uvloop.run(request_path.measure(*each, request_path.WORKLOADS[1], 4.0))[0] for each in clusters] for _ in range(rounds)]
    dialled, direct = map(statistics.median, zip(*runs, strict=True))
    print(f"CPU per token: dialled out {dialled:.0f} µs, direct {direct:.0f} µs; {dialled / direct:.2f} ×", flush=True)


PARTS: dict[str, Callable[[Path, ExitStack, int], None]] = {
    "request": large_request,
    "copy-lan": partial(peer_copy, mbit=1000, round_trip_s=0.0),
    "copy-wan": partial(peer_copy, mbit=100, round_trip_s=0.02),
    "dial-out": dial_out,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help=f"run only the parts with this in their name: {', '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for name, part in PARTS.items():
        if options.only in name:
            with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
                part(Path(folder), stack, options.rounds)


if __name__ == "__main__":
    main()
