"""Compare the prompt tokens that `roost serve FILE` and plain llama.cpp compute for agents' work, with no flag on either.

    python bench/worker/bench_agent_work.py [--kinds dense,sliding-window,hybrid] [--words 6000] [--model FILE] [--timed-words 1500]

Each script runs on a tiny random model of each kind, with a system prompt of `--words` tokens and a new server. Its figure is the tokens
that the server reports as computed, as a multiple of those of a perfect prefix cache.

- subagents: 4 agents with one system prompt start at once, and take 3 steps each.
- new_chats: 4 chats with one system prompt follow each other.
- alternate: 2 agents take 5 turns each.
- rewind: after 5 tasks of 2 steps, the user rewrites the fourth and then the second.

Then 4 subagents take one step on a real model, and the time until the last has its answer is measured.
"""

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from bench_engines import TIMEOUT_S, roost_serve

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.conversations.matching import common_prefix_length
from roost.worker.model_files.store.model_store import ModelStore

sys.path += [str(Path(__file__).parents[2] / folder) for folder in ("tests/support", "tests/support/models")]
from installed_servers import plain_llama
from tiny_gguf import TINY_KINDS

SERVERS = ("llama.cpp", "roost")
AGENTS = 4
STEP_WORDS = 400
TINY_WORDS = [consonant + vowel for consonant in "bcdfg" for vowel in "aeiou"]
REAL_WORDS = ["read", "the", "file", "and", "run", "each", "test", "then", "fix", "code"]
Chat = list[dict[str, str]]


class Caller:
    """Sends chats to one server, and keeps each prompt with the number of its tokens that the server computed."""

    def __init__(self, http: httpx.Client, vocabulary: list[str], system_words: int) -> None:
        self.sent: list[tuple[Chat, int]] = []
        self._http = http
        self._vocabulary = vocabulary
        self._system_words = system_words

    def system(self, seed: str) -> Chat:
        return [self._message("system", self._system_words, seed)]

    def steps(self, chat: Chat, seed: str, count: int, words: int = STEP_WORDS) -> Chat:
        """Return the chat after `count` further messages, each with its answer."""
        for step in range(count):
            chat = [*chat, self._message("user", words, f"{seed}.{step}")]
            response = self._post("/v1/chat/completions", messages=chat, max_tokens=4, temperature=0)
            usage = response["usage"]
            self.sent.append((chat, usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]))
            chat = [*chat, {"role": "assistant", "content": response["choices"][0]["message"]["content"]}]
        return chat

    def ratio(self) -> float:
        """Return the computed tokens as a multiple of those that no earlier prompt started with."""
        prompts: list[list[int]] = []
        perfect = 0
        for chat, _ in self.sent:
            text = self._post("/apply-template", messages=chat)["prompt"]
            tokens = self._post("/tokenize", content=text, add_special=True)["tokens"]
            perfect += len(tokens) - max((common_prefix_length(tokens, each) for each in prompts), default=0)
            prompts.append(tokens)
        return sum(computed for _, computed in self.sent) / perfect

    def _message(self, role: str, words: int, seed: str) -> dict[str, str]:
        return {"role": role, "content": " ".join(random.Random(seed).choices(self._vocabulary, k=words))}

    def _post(self, path: str, **fields: object) -> Any:
        return self._http.post(path, json={"model": "m", **fields}).raise_for_status().json()


def subagents(caller: Caller, steps: int = 3, words: int = STEP_WORDS) -> None:
    with ThreadPoolExecutor(AGENTS) as pool:
        list(pool.map(lambda agent: caller.steps(caller.system("shared"), f"agent {agent}", steps, words), range(AGENTS)))


def new_chats(caller: Caller) -> None:
    for chat in range(AGENTS):
        caller.steps(caller.system("shared"), f"chat {chat}", 3)


def alternate(caller: Caller) -> None:
    chats = [caller.system("one"), caller.system("other")]
    for turn in range(5):
        chats = [caller.steps(chat, f"{agent}.{turn}", 1) for agent, chat in enumerate(chats)]


def rewind(caller: Caller) -> None:
    chats = [caller.system("one")]
    for task in range(5):
        chats.append(caller.steps(chats[-1], f"task {task}", 2))
    for task in (3, 1):
        caller.steps(chats[task], f"again {task}", 1)


SCRIPTS: tuple[Callable[[Caller], None], ...] = (subagents, new_chats, alternate, rewind)


@contextmanager
def calling(server: str, file: Path, vocabulary: list[str], system_words: int) -> Iterator[Caller]:
    """Start a server, and yield a caller once it has loaded the model."""
    with tempfile.TemporaryDirectory() as folder:
        serving = roost_serve(Path(folder) / "roost", f'source = "path:{file}"') if server == "roost" else plain_llama(Path(folder), file)
        with serving as started, httpx.Client(timeout=TIMEOUT_S, trust_env=False) as http:
            http.base_url = httpx.URL(started if isinstance(started, str) else started.url)
            Caller(http, vocabulary, 0).steps([], "load", 1, words=1)
            yield Caller(http, vocabulary, system_words)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--kinds", default="dense,sliding-window,hybrid")
    parser.add_argument("--words", type=int, default=6000, help="of a system prompt on the tiny models")
    parser.add_argument("--model", type=Path, help="a GGUF file for the timed part (default: SmolLM2 135M)")
    parser.add_argument("--timed-words", type=int, default=1500, help="of its system prompt; all 4 must fit the model's context")
    args = parser.parse_args()
    print(f"{'':28}{SERVERS[0]:>10}{SERVERS[1]:>10}")
    with tempfile.TemporaryDirectory() as folder:
        for kind in args.kinds.split(","):
            file = TINY_KINDS[kind](Path(folder) / f"{kind}.gguf", trained=32_768, only_words=True)
            for script in SCRIPTS:
                ratios = []
                for server in SERVERS:
                    with calling(server, file, TINY_WORDS, args.words) as caller:
                        script(caller)
                        ratios.append(caller.ratio())
                print(f"{f'{script.__name__}, {kind}':28}{ratios[0]:10.2f}{ratios[1]:10.2f}", flush=True)

    catalogue = builtin_catalogue()
    store = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser())
    file = args.model.absolute() if args.model else store.prepare(catalogue.get("smollm2-135m-instruct"), print)
    seconds = []
    for server in SERVERS:
        with calling(server, file, REAL_WORDS, args.timed_words) as caller:
            began_at = time.perf_counter()
            subagents(caller, steps=1, words=30)
            seconds.append(time.perf_counter() - began_at)
    print(f"{'subagents, real model (s)':28}{seconds[0]:10.1f}{seconds[1]:10.1f}")


if __name__ == "__main__":
    main()
