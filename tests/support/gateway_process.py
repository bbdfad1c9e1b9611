"""A gateway as a process of its own."""

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, Process, spawn


@contextmanager
def gateway(cluster: LocalCluster, http_port: int, port: int, metrics_port: int = 0) -> Iterator[Process]:
    """Start a gateway and wait until it listens. Other gateways may share its port."""
    flags = ["--http-port", str(http_port), "--port", str(port), "--metrics-port", str(metrics_port), "--cluster", cluster.address]
    with tempfile.NamedTemporaryFile(dir=cluster.folder, prefix="gateway-", suffix=".log", delete=False) as log:
        process = spawn("roost.gateway", *flags, "--share-ports", "--log-requests", "0", log=log, python=cluster.python)
    try:
        while "gateway_started" not in (output := Path(log.name).read_text(errors="replace")):
            assert process.poll() is None, output
            time.sleep(0.02)
        yield process
    finally:
        process.kill()
        process.wait(HANG_TIMEOUT_S)
