"""Compare one caller's output tokens per second on the Compose cluster and on `roost serve`, in alternating turns.

Start both first, with the same model:

    ROOST_WORKERS=1 docker compose up --detach --wait
    roost serve my-models --port 8081
"""

from __future__ import annotations

import argparse
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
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


@contextmanager
def cluster_paused() -> Iterator[None]:
    """Freeze the containers, so that their health checks and scrapes slow down only the cluster's own turns."""
    subprocess.run([*COMPOSE, "pause"], check=True, capture_output=True)
    try:
        yield
    finally:
        subprocess.run([*COMPOSE, "unpause"], check=True, capture_output=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--compose", default="http://127.0.0.1:8080")
    parser.add_argument("--serve", default="http://127.0.0.1:8081")
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=8)
    given = parser.parse_args()
    urls = [given.compose, given.serve]
    rates: dict[str, list[float]] = {url: [] for url in urls}
    for _ in range(given.rounds):
        for url in urls:
            with cluster_paused() if url == given.serve else nullcontext():
                tokens_per_s(url, given.model, 8)  # loads the model, or lets the cluster recover from its pause
                rates[url].append(tokens_per_s(url, given.model, given.tokens))
        urls.reverse()
    compose, serve = rates[given.compose], rates[given.serve]
    ratios = [ours / theirs for ours, theirs in zip(compose, serve, strict=True)]
    print(f"tokens per second: Compose {median(compose):.2f}, roost serve {median(serve):.2f}")
    print(f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
