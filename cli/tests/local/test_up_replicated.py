"""`roost up --coordinators 3` with real processes, including 3 etcd members."""

import json
from pathlib import Path

import pytest
from client_peers import Roost
from unique_ports import free_ports

from roost.cli.local import etcd

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not etcd.is_installed(), reason=etcd.INSTALL_HINT)]


async def test_a_cluster_of_several_coordinators_starts_serves_and_prints_a_summary(roost: Roost, tmp_path: Path) -> None:
    base = free_ports(20)
    done = await roost(
        *("up", "--simulated", "--coordinators", "3", "--workers", "1", "--duration", "1", "--json", "--log-dir", str(tmp_path)),
        *("--coordinator-port", str(base), "--base-worker-port", str(base + 3)),
        *("--gateway-port", "0", "--no-metrics", "--model", "gpt-j-6b", "--max-tokens", "4"),
    )
    assert done.code == 0, done.err
    view = json.loads(done.out)
    assert view["targets"] == [f"127.0.0.1:{base + further}" for further in range(3)]
    assert view["ended_early"] == []
    assert len(view["first_request"]["tokens"]) == 4
    logs = [(tmp_path / f"{name}.log").read_text() for name in ("coordinator", "coordinator-2", "coordinator-3")]
    assert sum("leading" in log for log in logs) >= 1
