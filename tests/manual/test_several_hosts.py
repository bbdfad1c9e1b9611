"""Run the manual's examples for several machines word for word, on hosts that have the printed addresses."""

import json
import re
import shutil
from contextlib import ExitStack

import pytest
from client_examples import need
from foreground import eventually
from manual_pages import DOCS
from network_hosts import Lan, can_make_hosts

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_make_hosts(), reason="needs root, for network namespaces")]
BODY = json.dumps({"model": "opt-1.3b", "prompt": "Once", "max_tokens": 2})  # a built-in simulated model


@pytest.fixture
def lan(tmp_path):
    with ExitStack() as cleanup:
        yield Lan(tmp_path, cleanup)


def follow(lan, page):
    """Run each marked block on its host. Return the hosts by address, and the processes by their commands."""
    blocks = re.findall(r"<!-- on: (\S+) -->\n```sh\n(.*?)^```", (DOCS / page).read_text(), re.DOTALL | re.MULTILINE)
    hosts = {address: lan.host(f"host{address[-1]}", address) for address in dict(blocks)}
    processes = {}
    for address, block in blocks:
        host = hosts[address]
        for line in block.splitlines():
            if ">" in line:  # a file that every machine gets
                host.run(line)
                for other in set(hosts.values()) - {host}:
                    shutil.copy(host.home / line.split()[-1], other.home)
            else:
                processes[line] = host.start(line, f"{len(processes)}.log")
                processes[line].printed("_started")
    return hosts, processes


def answering_worker(host):
    response = host.run(f"curl -si http://127.0.0.1:8080/v1/completions -d '{BODY}'")
    found = re.search(r"x-roost-worker: (\S+)", response)
    return found and found[1]


def test_sidecars_on_two_machines_route_to_both_workers(lan):
    hosts, _ = follow(lan, "internals/gossip.md")
    first = hosts["10.0.0.1"]
    eventually(lambda: json.loads(first.run("roost state --json --coordinator 10.0.0.1:7846"))["active_workers"] == 2)
    first.run("roost drain worker-1 --coordinator 10.0.0.2:7846")
    eventually(lambda: answering_worker(first) == "worker-2")


@pytest.mark.sweep(0)
def test_a_standby_coordinator_on_another_machine_takes_over(lan):
    need("etcd")
    url = "http://10.0.0.9:2379"
    lan.host("etcd", "10.0.0.9").start(f"etcd --listen-client-urls {url} --advertise-client-urls {url}").printed("ready to serve")
    hosts, processes = follow(lan, "concepts/failover.md")
    third = hosts["10.0.0.3"]
    eventually(lambda: answering_worker(third) == "worker-1")
    assert next(iter(processes.values())).stop() == 0
    eventually(lambda: "worker-1" in third.run("roost state --coordinator 10.0.0.2:9000 || true"))
    assert answering_worker(third) == "worker-1"
