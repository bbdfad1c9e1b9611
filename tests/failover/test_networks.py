"""`roost init` and `roost join` on hosts behind NAT, with outages, delay and changing addresses. The model server is a stand-in."""

import re
import signal
import time
from contextlib import ExitStack

import pytest
from foreground import eventually
from network_hosts import CHATTY, STATE, Network, can_make_hosts, is_whole
from stored_releases import old_release

from roost.cluster.reach import NO_ADDRESS
from roost.flow.config import SILENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not can_make_hosts(), reason="needs root, iproute2, nftables and curl")]
TOOLS = [{"type": "function", "function": {"name": "clock", "parameters": {"type": "object", "properties": {}}}}]
ENDLESS = """
[models.slow]
engine = "simulated"
source = "published"
size = "140MB"
limits = { context_tokens = 32768, max_tokens = 30000 }
options = { profile = "8b-h100", tier = "pinned-memory-pcie4", time_scale = 200 }
"""


@pytest.fixture
def network(tmp_path):
    with ExitStack() as cleanup:
        yield Network(tmp_path, cleanup)


@pytest.mark.sweep(0)
def test_two_homes_with_one_private_address_serve_and_survive_restarts(network):
    """As in GPUStack #4131 and Ray #45179: the workers register, and nothing can call them."""
    homes = [network.behind_nat(name, f"10.77.1.{30 + number}") for number, name in enumerate(("a", "b"))]
    terminals = [network.join(home, CHATTY.replace("chat", f"at-{home.name}")) for home in homes]
    assert [network.chat("at-a"), network.chat("at-b")] == ["a", "b"]
    assert {each["reach"] for each in network.workers().values()} <= {"dial_out", "relay"}
    assert network.roost("generate at-b Hi --max-tokens 2").split()  # no gateway, so through the coordinator
    network.roost("doctor")

    homes[1].readdress("10.77.2.9")
    response = network.first.run(network.curl("at-b"))
    assert is_whole(response), response  # after keep-alives, its headers name no worker
    assert "Traceback" not in terminals[1].output.read_text()

    terminals[0].stop()
    homes[0].readdress("10.77.2.7")  # as WSL2 does at every boot
    homes[0].start("roost join").printed("Ready")
    network.init.stop()
    network.start_init()
    eventually(lambda: [network.chat("at-a"), network.chat("at-b")] == ["a", "b"])


def test_a_client_without_the_list_of_revocations_leaves_a_removed_machine_behind_nat(network):
    sold = network.join(network.behind_nat("sold", "10.77.1.30"), ENDLESS)
    sold.process.send_signal(signal.SIGSTOP)  # or it would stop the machine's services
    network.cleanup.callback(sold.process.send_signal, signal.SIGCONT)
    outside = f"source {STATE}/operator.env; cp {STATE}/authority.pem ca.pem; exec roost generate --tls-authority ca.pem"
    client = network.first.start(f"bash -c '{outside} slow Once --max-tokens 30000'", log="client")
    eventually(lambda: network.workers()["sold"]["busy_slots"])
    network.join(network.host("kept", "10.77.1.31"), ENDLESS)
    network.roost("nodes remove sold")
    eventually(lambda: network.workers()["kept"]["busy_slots"])
    assert client.process.poll() is None
    client.process.kill()  # or its worker would wait for it when it stops


@pytest.mark.sweep(0)
def test_an_answer_with_tools_outlasts_an_outage_and_a_far_worker_gets_a_request_once(network):
    hosts = {name: network.host(name, f"10.77.1.{11 + number}") for number, name in enumerate(("pc", "laptop"))}
    for host in hosts.values():
        host.delay(0.08)
        network.join(host)
    network.roost("load chat --replicas 2")
    stream = network.first.start(network.curl(max_tokens=100, tools=TOOLS), "answer")
    serving = hosts[stream.printed(r"(?s)x-roost-worker: (\w+).*content")[1]]
    serving.set_link(is_up=False)
    time.sleep(SILENCE_S + 1)
    serving.set_link(is_up=True)
    stream.process.wait()
    assert is_whole(answer := stream.output.read_text()), answer
    assert answer.count('"content"') == 100

    eventually(lambda: all(each["liveness"] == "live" for each in network.workers().values()))
    for host in hosts.values():
        host.limit_rate(8)  # the upload takes longer than a worker may be silent
    before = sum(host.received_bytes() for host in hosts.values())
    assert network.chat(text="word " * 1_000_000) in hosts
    assert sum(host.received_bytes() for host in hosts.values()) - before < 1.4 * 5_000_000


@pytest.mark.sweep(0)
def test_machines_follow_their_new_addresses_without_a_token(network):
    """As in GPUStack #908 and #3795: the address that was right at the start is not any more."""
    pc = network.host("pc", "10.77.1.11")
    terminal = network.join(pc)
    pc.readdress("10.77.1.21")
    eventually(lambda: [network.workers()["pc"][each] for each in ("address", "reach", "liveness")] == ["10.77.1.21:8001", "", "live"])
    assert network.chat() == "pc"

    network.init.stop()
    network.first.readdress("10.77.1.40")
    remedy = network.start_init().printed(r"`(roost join \S+)`")[1]
    terminal.stop()
    pc.start(remedy).printed("Ready")
    assert network.chat() == "pc"
    assert re.search(r"10\.77\.1\.40:8080", (network.first.home / STATE / "operator.env").read_text())


@pytest.mark.parametrize("init_flags", ["", "--sidecars"])
@pytest.mark.sweep(0)
def test_a_laptop_that_returns_from_behind_nat_is_called_directly_again(tmp_path, init_flags):
    with ExitStack() as cleanup:
        network = Network(tmp_path, cleanup, init_flags=init_flags)
        network.behind_nat("home", "10.77.1.30")
        laptop = network.host("laptop", "10.77.1.11")
        terminal = network.join(laptop)

        def listed(*fields):
            entry = network.workers().get("laptop", {})
            return [entry.get(each) for each in fields]

        laptop.move("home", "10.77.2.5", "10.77.2.1")
        eventually(lambda: listed("address", "liveness") == [f"{NO_ADDRESS}:8001", "live"])
        eventually(lambda: network.chat() == "laptop")

        laptop.move("lan", "10.77.1.12")
        if init_flags:
            terminal.printed(r"Ready.* 10\.77\.1\.12")
            assert listed("address") == ["10.77.1.12:8001"]
        eventually(lambda: listed("address", "reach", "liveness") == ["10.77.1.12:8001", "", "live"])
        eventually(lambda: network.chat() == "laptop")
        if init_flags:
            eventually(lambda: "laptop" in network.workers("--coordinator 10.77.1.10:7846"))


@pytest.mark.sweep(0)
def test_a_laptop_starts_offline_behind_nat_and_is_docked_without_losing_that_address(network):
    network.behind_nat("home", "10.77.1.30")
    laptop = network.host("laptop", "10.77.1.11")
    network.join(laptop).stop()
    laptop.run("ip -4 address flush dev eth0")
    terminal = laptop.start("roost join")
    terminal.printed("lost the address")
    laptop.move("home", "10.77.2.5", "10.77.2.1")
    assert "10.77.1.11" not in terminal.printed(r"Ready.*\n")[0]

    laptop.run("ip -4 address flush dev eth0")
    terminal.printed(r"lost the address 10\.77\.2\.5")
    laptop.readdress("10.77.2.5")
    terminal.printed(r"(?s)lost the address 10\.77\.2\.5.*\n.*10\.77\.2\.5")

    laptop.plug("lan", "10.77.1.13", device="eth1")
    eventually(lambda: [network.workers()["laptop"][each] for each in ("address", "reach")] == ["10.77.1.13:8001", ""])
    assert network.chat() == "laptop"


@pytest.mark.sweep(0)
def test_machines_of_an_earlier_release_serve_before_and_after_their_upgrade(tmp_path):
    release = old_release(tmp_path / "source") or pytest.skip("git does not have the release")
    with ExitStack() as cleanup:
        network = Network(tmp_path, cleanup, release)
        hosts = [network.host("pc", "10.77.1.11"), network.behind_nat("home", "10.77.1.30")]
        terminals = [network.join(host, CHATTY.replace("chat", host.name)) for host in hosts]
        network.init.stop()
        del network.first.environment["PYTHONPATH"]
        network.start_init()
        eventually(lambda: network.workers().keys() >= {"pc", "home"})
        assert [network.chat(host.name) for host in hosts] == ["pc", "home"]

        for host, terminal in zip(hosts, terminals, strict=True):
            terminal.stop()
            del host.environment["PYTHONPATH"]
            host.start("roost join").printed("Ready")
            assert network.chat(host.name) == host.name
