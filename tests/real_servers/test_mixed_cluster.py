"""One gateway and one worker serve real models on different servers, with less memory than they need together."""

import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from example_cluster import ONE_AT_A_TIME, example, example_cluster, needs, ok, tensor
from installed_servers import create_in_ollama, descendants, ollama, pss_bytes, write_sklearn_model
from whisper_model import write_whisper_tiny

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME, needs("llama-server", "ollama", "whisper-server", "espeak-ng")]
SENTENCE = "The capital of France is Paris."
CHATS = ("smollm2", "chat", "smollm2-transformers")  # on llama.cpp, Ollama and transformers


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder, catalogue = tmp_path_factory.mktemp("files"), builtin_catalogue()
    shared = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser()).prepare(catalogue.get("smollm2-135m"), print)
    shutil.copy(shared, folder / "smollm2.gguf")  # a copy shares no pages with the servers of other tests
    write_whisper_tiny(folder / "whisper.bin")
    subprocess.run(["espeak-ng", "-v", "en-us", "-s", "150", "-w", folder / "speech.wav", SENTENCE], check=True)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def server(files):
    with ollama(files, OLLAMA_CONTEXT_LENGTH="1024") as server:
        create_in_ollama(server, "smollm2:135m", files / "smollm2.gguf")
        yield server


def check_response(roost, files, model):
    if model in CHATS:
        assert "Paris" in ok(roost.chat(model, "What is the capital of France?", 12))["choices"][0]["message"]["content"]
    elif model == "whisper":
        upload = {"file": ("speech.wav", (files / "speech.wav").read_bytes())}
        form = {"model": model, "language": "en", "audio_ctx": "256"}  # encode 5 s of audio instead of 30 s
        text = ok(roost.http.post("/v1/audio/transcriptions", data=form, files=upload))["text"]
        assert "capital" in text.lower()
        assert "paris" in text.lower()
    else:
        assert ok(roost.http.post("/v2/models/iris/infer", json=tensor([6.3, 3.3, 6.0, 2.5])))["outputs"][0]["data"] == [2]


@pytest.mark.parametrize("chooses_host", [False, True])
def test_llama_cpp_opens_no_port_and_whisper_cpp_has_no_route_that_another_process_can_find(files, tmp_path, chooses_host):
    chooses_host |= not can_isolate()
    catalogue = f'[models.chat]\npreset = "llama.cpp"\nsource = "path:{files / "smollm2.gguf"}"\n'
    catalogue += f'[models.whisper]\npreset = "whisper.cpp"\nsource = "path:{files / "whisper.bin"}"\n'
    catalogue += '[presets."whisper.cpp"]\nhost = "127.0.0.1"\n' if chooses_host else ""
    with example_cluster(tmp_path, catalogue, "--memory", "4GB") as roost:
        for model in ("whisper",) if chooses_host else ("chat", "whisper"):
            check_response(roost, files, model)
        links = [link for each in descendants(roost.worker_pid) for link in each.net_connections("tcp")]
        ports = [link.laddr.port for link in links if link.status == "LISTEN"]
        assert len(ports) == chooses_host
        for port in ports:
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False) as direct:
                responses = [direct.get("/health"), direct.post("/load"), direct.post("/v1/audio/transcriptions")]
            assert [each.status_code for each in responses] == [404] * 3


def can_isolate():
    probe = "from roost.worker.engines.command.private_network import isolate; isolate()"
    return subprocess.run([sys.executable, "-c", probe], capture_output=True, check=False).returncode == 0


@contextmanager
def sampling(measure):
    """Yield a list that receives a measurement every 0.1 s."""
    samples, done = [], threading.Event()

    def sample():
        while not done.wait(0.1):
            samples.append(measure())

    with ThreadPoolExecutor(1) as pool:
        sampler = pool.submit(sample)
        try:
            yield samples
        finally:
            done.set()
        sampler.result()


@pytest.mark.timeout(1800)  # 11 server starts take 70 s on an idle machine, and several times that beside other tests
@pytest.mark.parametrize(
    "models",
    [
        pytest.param(("smollm2", "chat", "whisper"), id="llama.cpp-ollama-whisper.cpp"),
        pytest.param((*CHATS, "whisper", "iris"), id="with-transformers-and-mlserver", marks=needs("transformers", "mlserver")),
    ],
)
@pytest.mark.sweep(0)
def test_models_swap_on_demand_and_their_real_memory_stays_within_the_budget(models, files, server, tmp_path):
    catalogue = example("llama-cpp", {"hf:HuggingFaceTB/SmolLM2-135M-Instruct": f"path:{files / 'smollm2.gguf'}"})
    catalogue += example("ollama", {"http://127.0.0.1:11434": server.url})
    catalogue += example("whisper-cpp", {"~/models/ggml-tiny.bin": files / "whisper.bin"})
    if "iris" in models:
        catalogue += example("transformers") + example("mlserver", {"/srv/mlserver/iris": write_sklearn_model(tmp_path, "iris")})

    with example_cluster(tmp_path, catalogue, "--memory", "8GB") as roost:

        def real_bytes():
            """Measure every process that the worker or Ollama started."""
            return pss_bytes([*descendants(roost.worker_pid), *descendants(server.pid)])

        for model in models:  # the worker measures each server, and keeps the sizes for its next start
            check_response(roost, files, model)
        unlimited_bytes = real_bytes()
        sizes = sorted(size for name, size in roost.sizes().items() if name in models)
        budget = round((sizes[-1] + sizes[0]) * 1.05)  # the largest model fits beside the smallest
        print(f"counted {roost.sizes()}, really {unlimited_bytes} together")
        assert budget < unlimited_bytes <= sum(sizes) * 1.02
        roost.stop_worker()

        roost.start_worker("--memory", str(budget))
        most_loaded = 0
        with sampling(real_bytes) as samples:
            for model in (*models, models[0]):
                check_response(roost, files, model)
                most_loaded = max(most_loaded, len(roost.loaded()))
                samples.append(real_bytes())
        print(f"budget {budget}, peak {max(samples)}")
        assert sizes[-1] / 2 < max(samples) <= budget
        assert 2 <= most_loaded < len(models)
        assert roost.report().cache.evictions >= 2
