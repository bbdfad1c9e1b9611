"""Run each guide's commands in order, on free ports, with a real model. REWRITE_GUIDES=1 pastes their output into the guides.

The hub, the GPU and vLLM are stand-ins.
"""

import json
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
from manual_pages import GUIDES, blocks_of
from stand_in_gpus import MB, StandInGpus
from stub_hub import stub_hub
from unique_ports import free_gateway_port, free_port
from vllm_stand_in import StandInVllm

pytestmark = pytest.mark.slow
BLOCK = re.compile(r"^(.*)\n\n```console\n((?s:.*?))^```$", re.MULTILINE)
STEP = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
OLLAMA = shutil.which("ollama", path=SEARCH_PATH)
LLAMA_SWAP = "models:\n  qwen:\n    cmd: llama-server --port ${PORT} --model models/chat.gguf\n    ttl: 300\n    aliases: [gpt-4o-mini]\n"
QWEN_CONFIG = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40960,
}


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

    def start_hub(self, weights):
        """Publish the small model under the names of the guides' large ones."""
        hub = self._servers.enter_context(stub_hub())
        hub.publish("Qwen/Qwen3-8B-GGUF", "Qwen3-8B-Q4_K_M.gguf", weights.read_bytes())
        hub.publish("Qwen/Qwen3-8B", "config.json", json.dumps(QWEN_CONFIG).encode())
        hub.publish("Qwen/Qwen3-8B", "model.safetensors", bytes(1000))
        self._environment |= {"HF_ENDPOINT": hub.address, "HF_HOME": str(self._folder / "hf")}

    def install_gpu_and_vllm(self):
        gpus = StandInGpus(self._folder / "gpus", [24_000 * MB], llama_cpp=False)
        vllm = StandInVllm(self._folder / "vllm", packages=("vllm", "torch", "transformers"))  # Roost needs the real uvicorn
        self._environment |= gpus.environment | {"VLLM_STAND_IN_TEXT": "Hello"}
        self._environment["PYTHONPATH"] += f"{os.pathsep}{vllm.site}"
        self._environment["PATH"] = f"{vllm.program.parent}{os.pathsep}{self._environment['PATH']}"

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
    steps = [step for block in BLOCK.finditer(text) for step in STEP.finditer(block[2])]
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
        if any("hf:Qwen/" in step[1] for step in steps):
            reader.start_hub(weights)
        if any("--preset vllm" in step[1] for step in steps):
            reader.install_gpu_and_vllm()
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


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_the_commands_for_a_login_write_the_unit_that_they_enable(tmp_path):
    """No user's systemd runs here, so `systemctl` only verifies the unit that it is given."""
    (_, commands), _ = blocks_of("deploy/one-machine.md", "Start at login")
    systemctl = 'systemctl() { systemd-analyze verify ~/.config/systemd/user/"${*: -1}".service; }'
    environment = clean_environment() | {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}{os.pathsep}{SEARCH_PATH}"}
    subprocess.run(["bash", "-ec", f"{systemctl}\n{commands}"], cwd=tmp_path, env=environment, timeout=HANG_TIMEOUT_S, check=True)
