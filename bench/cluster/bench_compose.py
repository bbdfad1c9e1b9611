"""Compare the output tokens per second of the Compose cluster and of `roost serve` or another cluster, in alternating turns.

Start both first, with the same models:

    docker compose up --detach --wait
    roost serve my-models --port 8081
"""

import argparse
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from statistics import median

import httpx

TIMEOUT_S = 3600.0
COMPOSE = ("docker", "compose")


def tokens_per_s(url: str, model: str, tokens: int) -> float:
    """Stream one completion, and return its rate, including the wait for its first token."""
    body = {"model": model, "prompt": "Once upon a time", "max_tokens": tokens, "ignore_eos": True, "temperature": 0, "stream": True}
    with httpx.Client(timeout=TIMEOUT_S, trust_env=False) as http:
        began = time.perf_counter()
        response = http.post(f"{url}/v1/completions", json=body).raise_for_status()
        elapsed_s = time.perf_counter() - began
    assert '"length"' in response.text, response.text[-500:]
    return tokens / elapsed_s


def total_tokens_per_s(url: str, models: Sequence[str], tokens: int) -> float:
    """Stream one completion of each model at once, and return their rate together until the last has ended."""
    with ThreadPoolExecutor(len(models)) as callers:
        return len(models) * min(callers.map(lambda model: tokens_per_s(url, model, tokens), models))


@contextmanager
def cluster_paused(*project: str) -> Iterator[None]:
    """Freeze the containers, so that their health checks and scrapes slow down only the cluster's own turns."""
    subprocess.run([*COMPOSE, *project, "pause"], check=True, capture_output=True)
    try:
        yield
    finally:
        subprocess.run([*COMPOSE, *project, "unpause"], check=True, capture_output=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="+", metavar="MODEL", help="each has one caller, and all run at once")
    parser.add_argument("--compose", default="http://127.0.0.1:8080")
    parser.add_argument("--serve", default="http://127.0.0.1:8081", help="the peer's URL")
    parser.add_argument("--peer-project", default="", help="the peer's Compose project, if it is another cluster")
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=8)
    given = parser.parse_args()
    peer_paused = partial(cluster_paused, "--project-name", given.peer_project) if given.peer_project else nullcontext
    turns: list[tuple[str, Callable[[], AbstractContextManager[None]]]] = [(given.compose, peer_paused), (given.serve, cluster_paused)]
    rates: dict[str, list[float]] = {given.compose: [], given.serve: []}
    for _ in range(given.rounds):
        for url, other_paused in turns:
            with other_paused():
                total_tokens_per_s(url, given.models, 8)  # loads the models, or lets the cluster recover from its pause
                rates[url].append(total_tokens_per_s(url, given.models, given.tokens))
        turns.reverse()
    compose, peer = rates[given.compose], rates[given.serve]
    ratios = [ours / theirs for ours, theirs in zip(compose, peer, strict=True)]
    print(f"tokens per second: Compose {median(compose):.2f}, its peer {median(peer):.2f}")
    print(f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
