"""Run each guide's commands in order, on free ports, with a real model. REWRITE_GUIDES=1 pastes their output into the guides."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH, create_in_ollama, ollama
from local_cluster import clean_environment
from manual_pages import GUIDES
from unique_ports import free_gateway_port, free_port

pytestmark = pytest.mark.slow
BLOCK = re.compile(r"^(.*)\n\n```console\n((?s:.*?))^```$", re.MULTILINE)
STEP = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
OLLAMA = shutil.which("ollama", path=SEARCH_PATH)
LLAMA_SWAP = "models:\n  qwen:\n    cmd: llama-server --port ${PORT} --model models/chat.gguf\n    ttl: 300\n    aliases: [gpt-4o-mini]\n"


@pytest.fixture(scope="module")
def weights():
    command = [sys.executable, "-m", "roost.worker", "prepare", "smollm2-135m-instruct"]
    if subprocess.run(command, env=clean_environment(), capture_output=True, timeout=300, check=False).returncode:
        pytest.skip("needs SmolLM2 from Hugging Face")
    return next(Path("~/.cache/roost/models").expanduser().glob("fetched-*/SmolLM2-135M-Instruct.gguf"))


@contextmanager
def in_background(command, folder, environment):
    """Run a server until the block ends, and yield its process and its log."""
    log = folder / f"{len(list(folder.glob('*.log')))}.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(["bash", "-c", f"exec {command}"], cwd=folder, env=environment, stdout=output, stderr=output) as process,
    ):
        try:
            yield process, log
        finally:
            process.send_signal(signal.SIGINT)


class Reader:
    """Follows a guide in `folder`."""

    def __init__(self, folder, servers):
        self._folder, self._servers = folder, servers
        self._coordinator, self._gateway, self._ollama = free_port(), free_gateway_port(), free_port()
        self._environment = clean_environment() | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{SEARCH_PATH}",
            "ROOST_COORDINATOR": f"127.0.0.1:{self._coordinator}",
            "ROOST_WORKER_MODELS_DIR": str(folder / "cache"),
        }

    def start_ollama(self):
        server = self._servers.enter_context(ollama(self._folder))
        create_in_ollama(server, "smol", self._folder / "models/chat.gguf")
        self._ollama = server.url.rpartition(":")[2]

    def run(self, command):
        """Run a command, and return the lines that it prints, without blank ones."""
        command = command.replace(":8080", f":{self._gateway}").replace(":11434", f":{self._ollama}")
        if command.startswith(("roost serve", "roost worker")):
            self._serve(command)
            return []
        if command.startswith(("roost requests", "roost models history")):  # records take a second, as does typing
            eventually(lambda: len(self.run("true; roost models history --json")[0].split('"event"')) > 3)
        if command.startswith("roost requests"):
            eventually(lambda: len(self.run("true; roost requests --csv")) > 2)
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self._folder,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return [line.rstrip() for line in done.stdout.splitlines() if line.strip()]

    def _serve(self, command):
        serve = f"--port {self._gateway} --console-port 0 --state-dir state"
        flags = f"--coordinator-port {self._coordinator} " + (serve if "roost serve" in command else "--port 0 --metrics-port 0")
        process, log = self._servers.enter_context(in_background(f"{command} {flags}", self._folder, self._environment))
        eventually(lambda: re.search("Ready|worker_started", log.read_text()) or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        if "--adopt" in command:
            eventually(lambda: any("smol:latest" in line for line in self.run("roost models")))


def headings(lines):
    return [line.split() for line in lines if line.isupper() and not re.search(r"\d", line)]


@pytest.mark.parametrize("guide", GUIDES, ids=lambda path: path.stem)
def test_a_guides_commands_succeed_and_print_what_it_shows(guide, weights, tmp_path):
    text = rewritten = guide.read_text("utf-8")
    steps = [step for block in BLOCK.finditer(text) if "need a GPU" not in block[1] for step in STEP.finditer(block[2])]
    assert steps
    if "--adopt" in text and OLLAMA is None:
        pytest.skip("ollama is not installed: scripts/install_model_servers.sh")
    (tmp_path / "models").mkdir()
    for name in ("chat", "coder"):
        shutil.copy(weights, tmp_path / f"models/{name}.gguf")
    (tmp_path / "config.yaml").write_text(LLAMA_SWAP)
    with ExitStack() as servers:
        reader = Reader(tmp_path, servers)
        if "--adopt" in text:
            reader.start_ollama()
        for step in steps:
            shown, printed = step[2].splitlines(), reader.run(step[1])
            if shown and os.environ.get("REWRITE_GUIDES"):
                pasted = "".join(f"{line}\n" for line in printed[: len(shown)]).replace(str(tmp_path), "~")
                rewritten = rewritten.replace(step[0], f"$ {step[1]}\n{pasted}")
            else:
                assert len(printed) >= len(shown), printed
                assert headings(printed[: len(shown)]) == headings(shown)
    shutil.rmtree(tmp_path / "models")
    if rewritten != text:
        guide.write_text(rewritten, "utf-8")
