"""Hosts in network namespaces, with NAT, outages, delay and rate limits. The switch has a namespace too, so none reaches a real network."""

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from foreground import Foreground
from hang_timeout import HANG_TIMEOUT_S

SUPPORT = Path(__file__).parent
STATE = ".local/state/roost/cluster"
CHATTY = '[models.chat]\nengine = "openai"\nsource = "http://127.0.0.1:7000/v1#upstream"\n'


def can_make_hosts() -> bool:
    has_tools = all(map(shutil.which, ("ip", "nft", "tc", "unshare", "curl"))) and Path("/dev/net/tun").exists()
    return has_tools and os.geteuid() == 0 and not subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode


class Host:
    """A machine with its own network, name and home folder."""

    def __init__(self, network: Lan, name: str) -> None:
        self.network, self.name, self.home = network, name, network.folder / name
        self.namespace = f"roost-test-{secrets.token_hex(4)}"
        self.address = self.router = self.segment = ""
        self.home.mkdir()
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        self.environment = {"HOME": str(self.home), "PATH": path, "COLUMNS": "200", "PYTHONPATH": network.python_path}
        subprocess.run(["ip", "netns", "add", self.namespace], check=True)
        network.cleanup.callback(subprocess.run, ["ip", "netns", "delete", self.namespace], check=True)
        self.run("ip link set lo up")

    def command(self, script: str) -> list[str]:
        return ["ip", "netns", "exec", self.namespace, "unshare", "--uts", "bash", "-ec", f"hostname {self.name}\n{script}"]

    def run(self, script: str) -> str:
        done = subprocess.run(
            self.command(script), env=self.environment, cwd=self.home, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
        )
        assert not done.returncode, f"{self.name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, line: str, log: str = "terminal") -> Foreground:
        return self.network.cleanup.enter_context(Foreground(self.command(f"exec {line}"), self.home / log, self.environment))

    def plug(self, segment: str, address: str, router: str = "", device: str = "eth0") -> Host:
        switch, port = self.network.switch, f"{self.name}-{device}"
        switch.run(f"ip link show dev {segment} || ip link add name {segment} up type bridge")
        switch.run(f"ip link add {port} type veth peer name {device} netns {self.namespace}; ip link set {port} master {segment} up")
        self.run(f"ip link set {device} up; ip address add {address}/24 dev {device}")
        if device == "eth0":
            self.segment, self.router = segment, router
            self.readdress(address)
        return self

    def readdress(self, address: str) -> None:
        self.address = address
        way = f"via {self.router}" if self.router else "dev eth0"
        self.run(f"ip -4 address flush dev eth0; ip address add {address}/24 dev eth0; ip route replace default {way}")

    def move(self, segment: str, address: str, router: str = "") -> None:
        """Carry this host to another network."""
        self.segment, self.router = segment, router
        self.set_link(is_up=True)
        self.readdress(address)

    def masquerade(self) -> None:
        self.run("echo 1 >/proc/sys/net/ipv4/ip_forward")
        self.run("nft 'add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }; add rule ip nat out masquerade'")

    def set_link(self, *, is_up: bool) -> None:
        """Have the switch drop this host's frames, or carry them again. The host notices neither."""
        self.network.switch.run(f"ip link set {self.name}-eth0 {f'master {self.segment}' if is_up else 'nomaster'}")

    def limit_rate(self, mbit: int) -> None:
        for host, device in (self, "eth0"), (self.network.switch, f"{self.name}-eth0"):
            host.run(f"tc qdisc replace dev {device} root tbf rate {mbit}mbit burst {max(32, mbit)}kb latency 100ms")

    def delay(self, round_trip_s: float) -> None:
        switch, (near, far, bridge) = self.network.switch, (f"{self.name}-{each}" for each in ("near", "far", "br"))
        switch.start(f"python {SUPPORT}/delay_line.py {near} {far} {round_trip_s / 2}", f"{self.name}.log").printed("ready")
        switch.run(f"ip link add {bridge} up type bridge; ip link set {near} master {bridge} txqueuelen 10000 up")
        switch.run(f"ip link set {far} master {self.segment} txqueuelen 10000 up")
        self.segment = bridge
        self.set_link(is_up=True)

    def received_bytes(self) -> int:
        return int(json.loads(self.run("ip -json -statistics link show eth0"))[0]["stats64"]["rx"]["bytes"])


class Lan:
    """A switch for hosts. Everything ends with `cleanup`."""

    def __init__(self, folder: Path, cleanup: ExitStack, python_path: str = "") -> None:
        self.folder, self.cleanup = folder, cleanup
        self.python_path = python_path or os.environ.get("PYTHONPATH", "")  # that new hosts start with
        self.switch = Host(self, "switch")

    def host(self, name: str, address: str) -> Host:
        return Host(self, name).plug("lan", address)


class Network(Lan):
    """A LAN with `roost init` on the host `first`."""

    def __init__(self, folder: Path, cleanup: ExitStack, python_path: str = "", *, init_flags: str = "") -> None:
        super().__init__(folder, cleanup, python_path)
        self.init_flags = init_flags
        self.first = self.host("first", "10.77.1.10")
        self.init = self.start_init()
        self.join_line = self.init.printed(r"roost join \S+ roost-join-\S+")[0]

    def behind_nat(self, name: str, router_address: str) -> Host:
        """Add a home router, and behind it a host. All such hosts have the same private address."""
        self.host(f"{name}-nat", router_address).plug(name, "10.77.2.1", device="eth1").masquerade()
        return Host(self, name).plug(name, "10.77.2.2", "10.77.2.1")

    def start_init(self) -> Foreground:
        terminal = self.first.start(f"env ROOST_GATEWAY_DRAIN_TIMEOUT_S=0 roost init {self.init_flags}")
        terminal.printed("Ready")
        return terminal

    def join(self, host: Host, catalogue: str = CHATTY) -> Foreground:
        """Start a stand-in model server and a worker on the host."""
        (host.home / "models.toml").write_text(catalogue)
        host.start(f"python {SUPPORT}/stand_ins/chatty_server.py 7000", "server.log").printed("ready")
        terminal = host.start(f"{self.join_line} --models models.toml")
        terminal.printed("Ready")
        return terminal

    def roost(self, words: str) -> str:
        return self.first.run(f"source {STATE}/operator.env; roost {words}")

    def workers(self, flags: str = "") -> dict[str, dict[str, object]]:
        return {each["node_id"]: each for each in json.loads(self.roost(f"state --json {flags}"))["workers"]}

    def curl(self, model: str = "chat", text: str = "Hi", **fields: object) -> str:
        """Return the command that streams a chat from the first machine, with the response's headers."""
        body = {"model": model, "stream": True, "max_tokens": 2, "messages": [{"role": "user", "content": text}], **fields}
        (self.first.home / "body").write_text(json.dumps(body))
        key = f'-H "Authorization: Bearer $(cat {STATE}/api.token)"'
        url = f"https://{self.first.address}:8080/v1/chat/completions"
        return f"curl -sSiN --cacert {STATE}/authority.pem {key} -H Expect: --data-binary @body {url}"

    def chat(self, model: str = "chat", text: str = "Hi") -> str:
        """Return the worker that has answered in full, or else the response."""
        response = self.first.run(self.curl(model, text))
        found = re.search(r"x-roost-worker: (\S+)", response)
        return found[1] if found and is_whole(response) else response


def is_whole(response: str) -> bool:
    return "data: [DONE]" in response and '{"error"' not in response
