"""Compare the memory that `roost serve FILE` needs with plain llama.cpp's, with no flag on either.

    python bench/worker/bench_memory.py [FILE...]

The first table has the resident memory (RSS) of the process that holds each model after one chat without `max_tokens`. The default model
is SmolLM2 135M. Ollama joins if it is installed.

The second has the weights that a token reads from RAM, for a random MoE model on GPUs that are too small. The GPUs are the stand-ins of
the tests, so it shows placement and not speed. llama.cpp's fitting gets Roost's margin, so that both have the same budget.

The exit status is 1 if Roost's RSS exceeds 1.25 times llama.cpp's, or if it reads over 1.1 times as much from RAM.
"""

import argparse
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.infra.gguf.header import read_header
from roost.worker.gpu.devices import CONTEXT_SHARE, MARGIN_SHARE
from roost.worker.model_files.store.model_store import ModelStore

sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("tests/support", "tests/support/models")]
from foreground import Foreground
from installed_servers import create_in_ollama, descendants, missing, ollama, plain_llama
from local_cluster import clean_environment
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import write_tiny_gguf

REQUIRED_RSS_RATIO, REQUIRED_READ_RATIO = 1.25, 1.1
BLOCKS, EXPERTS, USED_EXPERTS = 24, 128, 2  # 302 MB
CARDS_MB = ((100,), (200,), (150, 50))
QUESTION = "What is the capital of France?"
ONE_SENTENCE = 'root ::= [A-Za-z ]{1,40} "."'  # a grammar, since `max_tokens` would tell Roost that a short context is enough


@contextmanager
def roost_serve(folder: Path, file: Path, environment: Mapping[str, str]) -> Iterator[tuple[str, Foreground]]:
    """Serve a file as the model "m", and yield the base URL and the process."""
    (folder / "models.toml").write_text(f'[models.m]\nsource = "path:{file}"\n')
    words = ["serve", "models.toml", "--port=0", "--console-port=0", "--coordinator-port=0", f"--state-dir={folder}", "--verbose"]
    with Foreground([sys.executable, "-m", "roost.cli", *words], folder / "output", {**clean_environment(), **environment}) as server:
        yield server.printed(r"(http://\S+)/v1")[1], server


def chat(url: str, file: Path, **fields: object) -> None:
    """Send one chat, or a plain prompt to a model without a chat template."""
    can_chat = "tokenizer.chat_template" in read_header(file).metadata
    body = {"messages": [{"role": "user", "content": QUESTION}]} if can_chat else {"prompt": QUESTION}
    path = "chat/completions" if can_chat else "completions"
    response = httpx.post(f"{url}/v1/{path}", json={"model": "m", "temperature": 0, **body, **fields}, timeout=600, trust_env=False)
    if response.is_error:
        sys.exit(response.text)


def rss_after_chat(url: str, file: Path, pid: int, **fields: object) -> float:
    """Return the MB of the largest process of a server."""
    chat(url, file, grammar=ONE_SENTENCE, **fields)
    return max(each.memory_info().rss for each in (psutil.Process(pid), *descendants(pid))) / MB


def compare_rss(folder: Path, file: Path) -> dict[str, float]:
    found = {}
    with plain_llama(folder, file) as plain:
        found["llama.cpp"] = rss_after_chat(plain.url, file, plain.pid)
    with roost_serve(folder, file, {}) as (url, server):
        found["roost"] = rss_after_chat(url, file, server.process.pid)
    if not missing("ollama"):
        with ollama(folder) as peer:
            create_in_ollama(peer, "m", file, threads=0)
            found["ollama"] = rss_after_chat(peer.url, file, peer.pid, max_tokens=16)  # it takes no grammar
    return found


def read_per_token(file: Path, gpu_layers: int, expert_tensors_in_ram: int) -> float:
    """Return the MB of the blocks' weights that a token reads from RAM. All expert tensors of the model have one size."""
    sizes = {name: size * (USED_EXPERTS / EXPERTS if "_exps" in name else 1) for name, size in read_header(file).tensor_bytes.items()}
    block_bytes = sum(size for name, size in sizes.items() if name.startswith("blk.0."))
    return (max(0, BLOCKS + 1 - gpu_layers) * block_bytes + expert_tensors_in_ram * sizes["blk.0.ffn_up_exps.weight"]) / MB


def compare_placement(folder: Path, file: Path, cards_mb: tuple[int, ...]) -> dict[str, float]:
    """Each process's fixed overhead on a GPU is the share of a card that Roost assumes for cards this small."""
    gpus = StandInGpus(folder / "gpus", [size * MB for size in cards_mb], context_bytes=int(CONTEXT_SHARE * max(cards_mb) * MB))  # type: ignore[no-untyped-call]
    margins = ",".join(str(round(MARGIN_SHARE * size * MB / 2**20)) for size in cards_mb)
    with plain_llama(folder, file, "--fit-target", margins, "--verbosity", "5", **gpus.environment) as plain:
        chat(plain.url, file, max_tokens=2)
        log = plain.log.read_text(errors="replace").rpartition("loading model tensors")[2]
    layers = int(re.findall(r"offloaded (\d+)/", log)[0])
    moved = {
        name for name, block in re.findall(r"tensor (blk\.(\d+)\.\S+_exps)\S* .* overridden to CPU", log) if int(block) > BLOCKS - layers
    }
    with roost_serve(folder, file, gpus.environment) as (url, server):
        chat(url, file, max_tokens=2)
        own = server.printed(r"model_on_gpus.*expert_tensors_in_ram=(\d+).* layers=(\d+)")
    return {"llama.cpp": read_per_token(file, layers, len(moved)), "roost": read_per_token(file, int(own[2]), int(own[1]))}


def print_row(name: str, figures: Mapping[str, float]) -> float:
    """Print a row, and return Roost's ratio to llama.cpp."""
    print(
        f"{name:32}" + "".join(f"{peer:>11} {size:7.2f} ({size / figures['llama.cpp']:4.2f})" for peer, size in figures.items()), flush=True
    )
    return figures["roost"] / figures["llama.cpp"]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE", help="GGUF files")
    files, catalogue = [file.absolute() for file in parser.parse_args().files], builtin_catalogue()
    if not files:
        files = [ModelStore(catalogue, Path("~/.cache/roost/models").expanduser()).prepare(catalogue.get("smollm2-135m-instruct"), print)]
    with tempfile.TemporaryDirectory() as root:
        print("RSS after one chat, MB")
        rss = [print_row(file.stem[:30], compare_rss(Path(tempfile.mkdtemp(dir=root)), file)) for file in files]
        print("Weights read from RAM per token, MB")
        moe = write_tiny_gguf(Path(root) / "moe.gguf", blocks=BLOCKS, experts=EXPERTS, trained=32_768)
        reads = [print_row(f"GPUs of {cards} MB", compare_placement(Path(tempfile.mkdtemp(dir=root)), moe, cards)) for cards in CARDS_MB]
    sys.exit(max(rss) > REQUIRED_RSS_RATIO or max(reads) > REQUIRED_READ_RATIO)


if __name__ == "__main__":
    main()
