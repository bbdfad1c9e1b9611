"""Follow docs/deploy/machines.md word for word on 4 machines, from an installed wheel, with a real model and a tiny one.

Each machine is a network namespace with its own host name and home folder. A bridge joins them, and none reaches any other network.
"""

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from foreground import Foreground, eventually
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from tiny_gguf import write_tiny_gguf

ROOT = Path(__file__).parents[2]
INSTALL_S = 900.0
MODEL = "smollm2-135m-instruct"
CACHE = Path.home() / ".cache/roost/models"
INIT, JOIN, USE, ADD, CERTIFY, REMOTE, MANAGE, *_ = re.findall(
    r"^```sh\n(.*?)^```", (ROOT / "docs/deploy/machines.md").read_text("utf-8"), re.DOTALL | re.MULTILINE
)
JOIN_LINE = r"roost join (\S+) (roost-join-(\w+)\S+)\n"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.timeout(2 * INSTALL_S),
    pytest.mark.skipif(os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "curl"))), reason="needs root, iproute2 and curl"),
]


def check(*command, timeout_s=HANG_TIMEOUT_S):
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, timeout=timeout_s, check=False, env=clean_environment())
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"


@dataclass(frozen=True)
class Machine:
    name: str
    namespace: str
    home: Path
    programs: Path

    def shell(self, script):
        named = f"hostname {self.name}\n{script}"
        return ["ip", "netns", "exec", self.namespace, "unshare", "--uts", "bash", "-euo", "pipefail", "-c", named]

    @property
    def environment(self):
        return {"HOME": str(self.home), "PATH": f"{self.programs}:/usr/sbin:/usr/bin:/sbin:/bin"}

    def start(self, line):
        return Foreground(self.shell(f"exec {line}"), self.home / "terminal", self.environment)

    def run(self, script, *, code=0):
        done = subprocess.run(
            self.shell(script), env=self.environment, cwd=self.home, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout


@pytest.fixture
def namespaces():
    """Yield 4 namespaces at 10.77.0.1 to 10.77.0.4. The bridge is in a fifth, so this machine's own network is untouched."""
    switch, *names = (f"roost-test-{secrets.token_hex(4)}" for _ in range(5))
    with ExitStack() as cleanup:
        if subprocess.run(["ip", "netns", "add", switch], capture_output=True, check=False).returncode:
            pytest.skip("needs the right to create network namespaces")
        cleanup.callback(check, "ip", "netns", "delete", switch)
        check("ip", "-n", switch, "link", "add", "lan", "up", "type", "bridge")
        for number, name in enumerate(names, 1):
            check("ip", "netns", "add", name)
            cleanup.callback(check, "ip", "netns", "delete", name)
            check("ip", "-n", switch, "link", "add", f"port{number}", "type", "veth", "peer", "name", "eth0", "netns", name)
            check("ip", "-n", switch, "link", "set", f"port{number}", "master", "lan", "up")
            for step in ("link set lo up", "link set eth0 up", f"address add 10.77.0.{number}/24 dev eth0", "route add default dev eth0"):
                check("ip", "-n", name, *step.split())
        yield names


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Install the wheel, and return the folder of its programs."""
    tmp_path = tmp_path_factory.mktemp("installation")
    if subprocess.run([sys.executable, "-m", "roost.worker", "prepare", MODEL], env=clean_environment(), check=False).returncode:
        pytest.skip(f"needs the model {MODEL}")
    environment = tmp_path / "venv"
    check(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", tmp_path, ROOT, timeout_s=INSTALL_S)
    (wheel,) = tmp_path.glob("*.whl")
    check(sys.executable, "-m", "venv", "--without-pip", environment)
    wanted = f"{wheel}[cli,coordinator,gateway,llamacpp]"
    check(ROOT / "scripts/install.sh", environment, "--constraint", ROOT / "constraints.txt", wanted, timeout_s=INSTALL_S)
    return environment / "bin"


@pytest.fixture
def machines(namespaces, programs, tmp_path):
    made = [Machine(f"gpu-{number}", name, tmp_path / f"gpu-{number}", programs) for number, name in enumerate(namespaces)]
    for machine in made:
        (machine.home / ".cache/roost").mkdir(parents=True)
    return made


def join_with(line):
    """Return the page's join command, with ADDRESS and TOKEN from a printed join line."""
    return JOIN.replace("ADDRESS", line[1]).replace("TOKEN", line[2])


def test_three_commands_make_a_secure_cluster(machines):
    first, second, third, _ = machines
    for machine in machines:  # they have the model that they would otherwise download
        (machine.home / ".cache/roost/models").symlink_to(CACHE)
    create, list_tokens, revoke, list_nodes, remove = MANAGE.splitlines()
    operator, _, *chat = USE.splitlines()
    with ExitStack() as running:
        init = running.enter_context(first.start(INIT))
        line = init.printed(JOIN_LINE)
        joined = [running.enter_context(machine.start(join_with(line))) for machine in (second, third)]
        for terminal in joined:
            terminal.printed("Ready")
            assert line[2] not in Path(f"/proc/{terminal.process.pid}/cmdline").read_text()

        # With the second machine drained, only the third can serve the chat.
        first.run(f"{operator}\nroost drain {second.name}")
        *state, response = first.run(USE).splitlines()
        assert all(machine.name in "".join(state) for machine in (second, third))
        assert json.loads(response)["choices"][0]["message"]["content"].split()
        printed_curl = init.printed(r"curl .*")[0]
        assert f"x-roost-worker: {third.name}" in first.run(f"{printed_curl} --fail --include").lower()
        wrong_key = "\n".join([operator, "ROOST_API_KEY=wrong", *chat])
        assert first.run(f"{wrong_key} --output /dev/null --write-out '%{{http_code}}'") == "401"

        expired = re.match(JOIN_LINE, first.run(create.replace("1h", "1s")))
        expires_by = time.monotonic() + 1
        first.run(revoke.replace("ID", line[3]))
        foreign = re.search(JOIN_LINE, second.run(f"roost init --no-start\n{create}"))
        time.sleep(max(0.0, expires_by - time.monotonic()))
        assert joined[0].stop() == 0
        for token, reason in ((expired, "TOKEN_EXPIRED"), (line, "TOKEN_REVOKED"), (foreign, "WRONG_CLUSTER")):
            assert f"[{reason}]" in second.run(join_with([None, line[1], token[2]]), code=1)
            audit = (first.home / ".local/state/roost/cluster/audit.jsonl").read_text()
            rejection = [entry for entry in map(json.loads, audit.splitlines()) if entry["event"] == "join_refused"][-1]
            assert (rejection["reason"], rejection["token_id"], rejection["peer"]) == (reason, token[3], "10.77.0.2")
            assert token[2].split(".")[1] not in audit
        assert re.search(rf"{line[3]} +revoked", first.run(list_tokens))

        # A joined machine restarts without a token, until it is removed.
        with second.start("roost join") as again:
            again.printed("Ready")
        first.run(remove.replace("NAME", second.name))
        assert "[NOT_A_MEMBER]" in second.run("roost join", code=2)
        assert re.findall(r"gpu-\d", first.run(list_nodes)) == [third.name]
        assert [terminal.stop() for terminal in (joined[1], init)] == [0, 0]
    for machine in machines:
        assert not subprocess.run(["ip", "netns", "pids", machine.namespace], capture_output=True, check=True).stdout


@pytest.mark.sweep(0)
def test_one_command_on_another_machine_adds_a_model_to_every_worker(machines):
    first, second, third, laptop = machines
    operator, _, *chat = USE.splitlines()
    add, create_key = ADD.splitlines()
    credentials, remove = REMOTE.replace("FIRST_MACHINE", "10.77.0.1").splitlines()
    state = first.home / ".local/state/roost/cluster"
    write_tiny_gguf(laptop.home / "mine.gguf", only_words=True)

    def answer(key):
        request = "\n".join([operator, f"ROOST_API_KEY={key}", *chat]).replace(MODEL, "mine")
        return json.loads(first.run(request))

    def assert_served_by(*workers):
        for worker in workers:
            laptop.run(f"{credentials}\nroost load mine --worker {worker.name}")
        assert answer(key)["choices"][0]["message"]["content"].split()

    def start(running, *lines):
        for terminal in [running.enter_context(machine.start(line)) for machine, line in lines]:
            terminal.printed("Ready")

    with ExitStack() as running:
        line = running.enter_context(first.start(INIT)).printed(JOIN_LINE)
        start(running, (second, join_with(line)), (third, join_with(line)))
        first.run(f"{operator}\n{CERTIFY}")
        for name in ("operator-ada.pem", "operator-ada.key", "authority.pem"):
            shutil.copy(state / name, laptop.home)
        assert f"{second.name}, {third.name}" in laptop.run(f"{credentials}\n{add}")
        key = laptop.run(f"{credentials}\n{create_key}").strip()
        assert_served_by(second, third)
        limit, usage = re.findall(r"^\$ (.*)", (ROOT / "docs/deploy/machines.md").read_text("utf-8"), re.MULTILINE)
        laptop.run(f"{credentials}\n{limit}")
        eventually(lambda: "grace" in laptop.run(f"{credentials}\n{usage}"))
        start(running, (laptop, join_with(line)))
        eventually(lambda: laptop.name in laptop.run(f"{credentials}\nroost models show mine").partition("Can serve it")[2].splitlines()[0])
        assert_served_by(laptop)

    with ExitStack() as running:
        start(running, (first, INIT))
        start(running, *((machine, "roost join") for machine in machines[1:]))
        assert_served_by(second, third, laptop)
        laptop.run(f"{credentials}\n{remove}")
        eventually(lambda: "mine" not in laptop.run(f"{credentials}\nroost models"))
        assert answer(key)["error"]["code"] == "model_not_found"
        assert list((state / "uploads").glob("*/.unused"))
