"""Compare `roost serve FILE` with plain llama.cpp and Ollama on one loaded model, with no flag on any of them.

    python bench/worker/bench_engines.py [--model FILE] [--rounds 5] [--words 300] [--clients 64] [--exact]

"llama.cpp" is the build that Roost bundles, with llama-server's defaults. Ollama joins if it is installed; see
scripts/install_model_servers.sh. `--exact` adds an exact model. All are loaded at once and take turns, after a round to warm up.

Each round times a new prompt (prefill), 64 output tokens (decode), and 16 output tokens for each of `--clients` concurrent callers (crowd).
The figures are medians in tokens per second, of whole unstreamed completions. The exit status is 1 if Roost's prefill or decode speed is
below 0.9 times llama.cpp's.
"""

import argparse
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from foreground import Foreground
from installed_servers import create_in_ollama, missing, ollama, plain_llama
from local_cluster import clean_environment

REQUIRED_RATIO = 0.9
PEER = "llama.cpp"
SENTENCE_WORDS = 6
TIMEOUT_S = 3600.0


@contextmanager
def roost_serve(folder: Path, entry: str, python: str = sys.executable) -> Iterator[str]:
    """Serve one entry as the model "m", and yield the base URL."""
    folder.mkdir()
    (folder / "models.toml").write_text(f"[models.m]\n{entry}\n")
    words = ["serve", "models.toml", "--port=0", "--console-port=0", "--coordinator-port=0", f"--state-dir={folder}"]
    with Foreground([python, "-m", "roost.cli", *words], folder / "output", clean_environment()) as server:
        yield server.printed(r"(http://\S+)/v1")[1]


def tokens_per_s(url: str, prompts: Sequence[str], tokens: int, counted: str) -> float:
    """Complete the prompts at the same time, and return the rate of the tokens that `usage` calls `counted`."""
    with httpx.Client(timeout=TIMEOUT_S, trust_env=False, limits=httpx.Limits(max_connections=None)) as http:

        def complete(prompt: str) -> int:
            body = {"model": "m", "prompt": prompt, "max_tokens": tokens, "temperature": 0}
            return int(http.post(f"{url}/v1/completions", json=body).raise_for_status().json()["usage"][counted])

        with ThreadPoolExecutor(len(prompts)) as callers:
            began_at = time.perf_counter()
            return sum(callers.map(complete, prompts)) / (time.perf_counter() - began_at)


def one_round(url: str, seed: int, words: int, clients: int) -> tuple[float, float, float]:
    rng = random.Random(seed)
    facts = " ".join(f"{rng.randrange(999)} is an item on shelf {rng.randrange(99)}." for _ in range(words // SENTENCE_WORDS))
    counts = [f"{first}, {first + 1}, {first + 2}," for first in rng.sample(range(100, 900), clients + 1)]  # a model goes on counting
    return (
        tokens_per_s(url, [facts], 1, "prompt_tokens"),
        tokens_per_s(url, counts[:1], 64, "completion_tokens"),
        tokens_per_s(url, counts[1:], 16, "completion_tokens"),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--model", type=Path, help="a GGUF file (default: SmolLM2 135M)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--words", type=int, default=300, help="words in the prompt, at about 2 tokens each")
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--exact", action="store_true")
    args, catalogue = parser.parse_args(), builtin_catalogue()
    store = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser())
    file = args.model.absolute() if args.model else store.prepare(catalogue.get("smollm2-135m-instruct"), print)
    with tempfile.TemporaryDirectory() as name, ExitStack() as running:
        folder, source = Path(name), f'source = "path:{file}"'
        urls = {
            PEER: running.enter_context(plain_llama(folder, file)).url,
            "roost": running.enter_context(roost_serve(folder / "a", source)),
        }
        if args.exact:
            urls["roost, exact"] = running.enter_context(roost_serve(folder / "b", f"{source}\nexact = true"))
        if not missing("ollama"):
            create_in_ollama(
                server := running.enter_context(ollama(folder, OLLAMA_KEEP_ALIVE="-1")), "m", file, threads=0, template="{{ .Prompt }}"
            )
            urls["ollama"] = server.url
        rounds = [{name: one_round(url, seed, args.words, args.clients) for name, url in urls.items()} for seed in range(args.rounds + 1)]
    medians = {name: [statistics.median(column) for column in zip(*(each[name] for each in rounds[1:]), strict=True)] for name in urls}
    ratios = {name: [own / peer for own, peer in zip(rates, medians[PEER], strict=True)] for name, rates in medians.items()}
    print(f"{'':14}{'prefill':>16}{'decode':>16}{'crowd':>16}")
    for name, rates in medians.items():
        print(f"{name:14}" + "".join(f"{rate:9.1f} ({ratio:4.2f})" for rate, ratio in zip(rates, ratios[name], strict=True)))
    sys.exit(min(ratios["roost"][:2]) < REQUIRED_RATIO)


if __name__ == "__main__":
    main()
