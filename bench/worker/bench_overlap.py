"""Compare `roost serve FILE` with plain llama.cpp when requests overlap, with no flag on either.

    python bench/worker/bench_overlap.py [--model FILE] [--rounds 12] [--idle-tokens 7850] [--baseline PYTHON] [--only WORD]

Both are loaded at once and take turns. Each figure is the median of the rounds, and each ratio the median of the rounds' ratios.

- "second caller": the seconds to the first token of a short chat that arrives during a long answer.
- "N callers": output tokens per second, with 48 tokens for each chat. Each allows 32,000, as agents do, and hangs up.
- "1 caller, tight": the same with a limit of 48 tokens.
- "not streamed": the same for one chat of 520 tokens, which Roost reads as a stream so that it can pause it.
- "beside idle": output tokens per second of a 200-token answer, including its wait, after a long conversation has had a turn.

The exit status is 1 if a required figure is missed.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from pathlib import Path

import httpx
from bench_engines import TIMEOUT_S, roost_serve

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from installed_servers import plain_llama

REQUIRED_EXTRA_S = 1.0
REQUIRED_RATIO = 0.9
REQUIRED_IDLE_RATIO = 0.85
SETTLE_S = 1.5  # after a hang-up, llama.cpp keeps the cores busy for up to 1 s, which would slow the other server's turn
AGENTS_LIMIT = 32_000
UNSTREAMED_TOKENS = 520
SENTENCE = "The cat sat on the mat and looked at the door. "
SENTENCE_TOKENS = 12
# llama.cpp closes its connection after a stream, without saying so.
HTTP = httpx.Client(timeout=TIMEOUT_S, trust_env=False, limits=httpx.Limits(max_connections=None, max_keepalive_connections=0))


def stream(url: str, text: str, tokens: int) -> Generator[str]:
    """Yield the pieces of a chat's answer, which has exactly `tokens` tokens."""
    body = {"model": "m", "messages": [{"role": "user", "content": text}], "max_tokens": tokens}
    body |= {"temperature": 0, "ignore_eos": True, "stream": True}
    with HTTP.stream("POST", f"{url}/v1/chat/completions", json=body) as response:
        for line in response.raise_for_status().iter_lines():
            if line.startswith("data: {") and (piece := json.loads(line[6:])["choices"][0]["delta"].get("content")):
                yield piece


def second_caller_s(url: str, number: int) -> float:
    long = stream(url, f"Tell story number {number}.", 600)
    with closing(long), closing(stream(url, f"Give chat {number} a title.", 8)) as short:
        next(long)
        began_at = time.perf_counter()
        next(short)
        return time.perf_counter() - began_at


def tokens_per_s(callers: int, tokens: int, url: str, number: int, limit: int = AGENTS_LIMIT) -> float:
    def read(prompt: str) -> None:
        with closing(stream(url, prompt, limit)) as pieces:
            list(islice(pieces, tokens))

    prompts = [f"Story {number}.{caller}:" for caller in range(callers)]
    with ThreadPoolExecutor(callers) as pool:
        began_at = time.perf_counter()
        list(pool.map(read, prompts))
        return callers * tokens / (time.perf_counter() - began_at)


def unstreamed_tokens_per_s(url: str, number: int) -> float:
    body = {"model": "m", "messages": [{"role": "user", "content": f"Story {number}:"}], "max_tokens": UNSTREAMED_TOKENS}
    began_at = time.perf_counter()
    HTTP.post(f"{url}/v1/chat/completions", json=body | {"temperature": 0, "ignore_eos": True}).raise_for_status()
    return UNSTREAMED_TOKENS / (time.perf_counter() - began_at)


def beside_idle(idle_tokens: int, url: str, number: int) -> float:
    new_words = "a " * number  # few, because llama.cpp would prefill it all again if it outgrew the cache
    list(stream(url, SENTENCE * (idle_tokens // SENTENCE_TOKENS) + new_words, 1))
    return tokens_per_s(1, 200, url, number, limit=200)


def compare(measure: Callable[[str, int], float], peer_url: str, roost_url: str, rounds: int) -> tuple[float, float, float]:
    """Return the peer's figure, Roost's, and their ratio. A first round warms both up."""
    pairs = []
    for number in range(rounds + 1):
        order = (peer_url, roost_url) if number % 2 else (roost_url, peer_url)  # so that a drift in the machine's speed favours neither
        figures = {}
        for url in order:
            time.sleep(SETTLE_S)
            figures[url] = measure(url, number)
        pairs.append((figures[peer_url], figures[roost_url]))
    del pairs[0]
    peer, roost = (statistics.median(column) for column in zip(*pairs, strict=True))
    return peer, roost, statistics.median(own / other for other, own in pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--model", type=Path, help="a GGUF file (default: SmolLM2 135M)")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--idle-tokens", type=int, default=7850, help="with the answer, it must fit the 8,192 tokens of SmolLM2")
    parser.add_argument("--baseline", help="the Python of an environment with another version of Roost, to take llama.cpp's place")
    parser.add_argument("--only", default="", help="measure only the rates with this word in their name")
    args = parser.parse_args()
    catalogue = builtin_catalogue()
    store = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser())
    file = args.model.absolute() if args.model else store.prepare(catalogue.get("smollm2-135m-instruct"), print)
    rates: dict[str, tuple[Callable[[str, int], float], float]] = {
        "1 caller": (partial(tokens_per_s, 1, 48), REQUIRED_RATIO),
        "1 caller, tight": (partial(tokens_per_s, 1, 48, limit=48), REQUIRED_RATIO),
        "4 callers": (partial(tokens_per_s, 4, 48), REQUIRED_RATIO),
        "16 callers": (partial(tokens_per_s, 16, 48), REQUIRED_RATIO),
        "not streamed": (unstreamed_tokens_per_s, REQUIRED_RATIO),
        "beside idle": (partial(beside_idle, args.idle_tokens), REQUIRED_IDLE_RATIO),
    }
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        if args.baseline:
            peer_url = running.enter_context(roost_serve(Path(folder) / "baseline", f'source = "path:{file}"', args.baseline))
        else:
            peer_url = running.enter_context(plain_llama(Path(folder), file)).url
        roost_url = running.enter_context(roost_serve(Path(folder) / "roost", f'source = "path:{file}"'))
        print(f"{'':16}{'baseline' if args.baseline else 'llama.cpp':>10}{'roost':>10}{'ratio':>8}")
        peer, roost, ratio = compare(second_caller_s, peer_url, roost_url, args.rounds)
        print(f"{'second caller':16}{peer:10.2f}{roost:10.2f}{ratio:8.2f}", flush=True)
        is_missed = roost > peer + REQUIRED_EXTRA_S
        for name, (measure, required) in rates.items():
            if args.only not in name:
                continue
            peer, roost, ratio = compare(measure, peer_url, roost_url, args.rounds)
            print(f"{name:16}{peer:10.1f}{roost:10.1f}{ratio:8.2f}", flush=True)
            is_missed |= ratio < required
    sys.exit(is_missed)


if __name__ == "__main__":
    main()
