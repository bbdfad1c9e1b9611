"""Compare what a returning conversation costs on Roost, llama.cpp's router and Ollama.

    python bench/worker/bench_conversations.py [--baseline PYTHON] [--only NAME,...] [--words 1000] [--returns 3]

The contenders, model files and requirements are those of bench_swapping.py. There is memory for 1 model, and no other setting. In each
part, the contenders run at once and take turns, one request at a time. `--only` selects contenders, parts or both. The parts are:

- return: 2 models each have a conversation of about 2,000 tokens, and the turns alternate, so each needs a swap. Beforehand, in processes
  of its own, Roost times bare swaps and runs the same conversations without swaps. That gives the warm times and the expected responses.
- slots: 8 conversations of about 600 tokens share one loaded model, and each returns once.
- swap: 1-token requests with short prompts alternate between 2 models, on this Roost and on the one that `--baseline` runs.

Times are medians, of whole unstreamed responses. "Reused" is the share of the previous turn's prompt that the server reports as cached.
Ollama reports no such count. Builds differ in speed: conda-forge's llama.cpp, which the preset also runs, has no AVX kernels. The table
therefore shows each contender's prefill speed, as the tokens of a first turn on a loaded model over the time of its whole response.
"""

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from shutil import which
from statistics import median
from typing import Any

import httpx

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from bench_swapping import CONTENDERS, MODELS, SETTLE_S, SwapSetup, write_models
from installed_servers import missing

ROOSTS = ("roost-built-in", "roost-command")
PEERS = ("router", "ollama")  # the router keeps its default prompt cache in RAM, which "router-tuned" gives up
PARTS = ("return", "slots", "swap")
SHARING = 8
SHARING_LENGTH = 0.3  # of --words
SENTENCE_WORDS = 6
RESPONSE_TIMEOUT_S = 600.0


@dataclass(frozen=True)
class TimedTurn:
    """A response. `old_tokens` is the length of the previous turn's prompt, and `cached_tokens` is None if the server does not say."""

    seconds: float
    text: str
    prompt_tokens: int
    old_tokens: int
    cached_tokens: int | None


@dataclass
class ShelfChat:
    """A conversation about an inventory of `words` words. Different seeds share only the start of the chat template."""

    model: str
    seed: int
    words: int
    turns: list[TimedTurn] = field(default_factory=list)

    def messages(self) -> list[dict[str, str]]:
        rng = random.Random(self.seed)
        facts = (f"Item {rng.randrange(999)} is on shelf {rng.randrange(99)}." for _ in range(max(1, self.words // SENTENCE_WORDS)))
        messages = [{"role": "system", "content": f"{self.seed}: {' '.join(facts)}"}]
        for turn in (*self.turns, None):
            messages.append({"role": "user", "content": f"Where is item {rng.randrange(999)}?"})
            if turn:
                messages.append({"role": "assistant", "content": turn.text})
        return messages

    def take_turn(self, http: httpx.Client, tokens: int) -> TimedTurn:
        body = {"model": self.model, "messages": self.messages(), "max_tokens": tokens, "temperature": 0}
        seconds, response = timed_post(http, "/v1/chat/completions", body)
        usage, old_tokens = response["usage"], self.turns[-1].prompt_tokens if self.turns else 0
        cached = response.get("timings", {}).get("cache_n", (usage.get("prompt_tokens_details") or {}).get("cached_tokens"))
        self.turns.append(
            TimedTurn(seconds, response["choices"][0]["message"]["content"] or "", usage["prompt_tokens"], old_tokens, cached)
        )
        return self.turns[-1]


@dataclass(frozen=True)
class ProofRow:
    """One of Roost's results, with the value that is required and the one aimed for."""

    what: str
    contender: str
    result: str
    required: str
    target: str


def timed_post(http: httpx.Client, path: str, body: Mapping[str, object]) -> tuple[float, Any]:
    time.sleep(SETTLE_S)
    began_at = time.perf_counter()
    response = http.post(path, json=body)
    seconds = time.perf_counter() - began_at
    if not response.is_success:
        sys.exit(f"{response.url}: HTTP {response.status_code} {response.text[:400]}")
    return seconds, response.json()


def short_request_s(http: httpx.Client, model: str) -> float:
    return timed_post(http, "/v1/completions", {"model": model, "prompt": "Hi", "max_tokens": 1})[0]


@contextmanager
def connected(name: str, setup: SwapSetup) -> Iterator[httpx.Client]:
    """Start a contender with no model loaded, and yield a client for it."""
    with (
        CONTENDERS[name](setup) as (url, _),
        httpx.Client(base_url=url, timeout=RESPONSE_TIMEOUT_S, trust_env=False, headers={"connection": "close"}) as http,
    ):
        yield http


def median_s(turns: Sequence[TimedTurn]) -> float:
    return median(turn.seconds for turn in turns)


def reused(turns: Sequence[TimedTurn]) -> str:
    if any(turn.cached_tokens is None for turn in turns):
        return "unknown"
    return f"{sum(min(turn.cached_tokens or 0, turn.old_tokens) for turn in turns) / sum(turn.old_tokens for turn in turns):.1%}"


def later_turns(chats: Sequence[ShelfChat]) -> list[TimedTurn]:
    return [turn for chat in chats for turn in chat.turns[1:]]


def converse(names: Sequence[str], setup: SwapSetup, chats: Sequence[ShelfChat], returns: int, tokens: int) -> dict[str, list[ShelfChat]]:
    """Start a copy of `chats` on each contender, then send `returns` further turns round-robin. Print and return the results."""
    copies = {name: [replace(chat, turns=[]) for chat in chats] for name in names}
    with ExitStack() as running:
        clients = {name: running.enter_context(connected(name, setup)) for name in names}
        for number in range(len(chats) + returns):
            for name, http in clients.items():
                chat = copies[name][number % len(chats)]
                if number < len(chats) and (number == 0 or chat.model != chats[number - 1].model):
                    short_request_s(http, chat.model)  # keeps the load out of the prefill speed
                chat.take_turn(http, tokens)
    print("contender         prompt tokens  prefill tokens/s  returning turn s   min s   max s   reused")
    for name, own in copies.items():
        first, later = [chat.turns[0] for chat in own], later_turns(own)
        times_s = [turn.seconds for turn in later]
        print(
            f"{name:17} {median(turn.prompt_tokens for turn in first):13.0f} "
            f"{median(turn.prompt_tokens / turn.seconds for turn in first):17.0f} "
            f"{median(times_s):17.3f} {min(times_s):7.3f} {max(times_s):7.3f} {reused(later):>8}",
            flush=True,
        )
    return copies


def run_unswapped(name: str, setup: SwapSetup, chats: Sequence[ShelfChat], args: argparse.Namespace) -> tuple[float, list[TimedTurn]]:
    """Return the time that a swap adds to a short request, and the later turns of `chats` if each runs to its end on a loaded model."""
    copies = [replace(chat, turns=[]) for chat in chats]
    with connected(name, setup) as http:
        added_s = [short_request_s(http, model) - short_request_s(http, model) for model in MODELS[:2] * 3]
        for at, chat in enumerate(copies):
            for _ in range(at, len(chats) + args.returns, len(chats)):
                chat.take_turn(http, args.tokens)
    return median(added_s[2:]), later_turns(copies)  # the first 2 loads fill the page cache


def measure_return(names: Sequence[str], setup: SwapSetup, args: argparse.Namespace) -> Iterator[ProofRow]:
    print("\nA returning turn after a swap", flush=True)
    chats = [ShelfChat(model, seed, args.words) for seed, model in enumerate(MODELS[:2])]
    unswapped = {name: run_unswapped(name, setup, chats, args) for name in names if name in ROOSTS}
    later = {name: later_turns(own) for name, own in converse(names, setup, chats, args.returns, args.tokens).items()}
    peer = min((name for name in names if name in PEERS), key=lambda name: median_s(later[name]), default="")
    for name, (swap_s, warm) in unswapped.items():
        seconds, same = median_s(later[name]), sum(one.text == other.text for one, other in zip(later[name], warm, strict=True))
        print(f"{name}: bare swap {swap_s:.3f} s, warm turn {median_s(warm):.3f} s with {reused(warm)} reused")
        if peer:
            yield ProofRow(f"returning turn / better peer ({peer})", name, f"{seconds / median_s(later[peer]):.2f}", "0.33", "0.10")
        yield ProofRow("returning turn / (bare swap + warm turn)", name, f"{seconds / (swap_s + median_s(warm)):.2f}", "1.50", "1.10")
        yield ProofRow(f"same response as never swapped ({reused(later[name])} reused)", name, f"{same} of {len(warm)}", "all", "all")


def measure_slots(names: Sequence[str], setup: SwapSetup, args: argparse.Namespace) -> Iterator[ProofRow]:
    title = f"{SHARING} conversations on one model"
    print(f"\n{title}", flush=True)
    chats = [ShelfChat(MODELS[0], seed, round(SHARING_LENGTH * args.words)) for seed in range(SHARING)]
    for name, own in converse(names, setup, chats, SHARING, args.tokens).items():
        if name in ROOSTS:
            yield ProofRow(f"{title}: old tokens reused", name, reused(later_turns(own)), "90%", "99%")


def measure_swap(names: Sequence[str], setup: SwapSetup, args: argparse.Namespace) -> Iterator[ProofRow]:
    print("\nSwaps with short prompts" + ("" if args.baseline else ": skipped without --baseline"), flush=True)
    for name in (name for name in names if name in ROOSTS and args.baseline):
        with connected(name, replace(setup, python=sys.executable)) as own, connected(name, replace(setup, python=args.baseline)) as other:
            pairs = [[short_request_s(http, MODELS[number % 2]) for http in (own, other)] for number in range(args.swaps + 2)]
        own_s, baseline_s = map(median, zip(*pairs[2:], strict=True))  # the first 2 loads fill the page cache
        print(f"{name}: {own_s:.3f} s, baseline {baseline_s:.3f} s", flush=True)
        yield ProofRow("swap with short prompts / baseline", name, f"{own_s / baseline_s:.2f}", "1.10", "1.00")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    known = (*ROOSTS, *PEERS, *PARTS)
    parser.add_argument("--only", default="", help=f"comma-separated contenders and parts, of {', '.join(known)} (default: all)")
    parser.add_argument("--baseline", metavar="PYTHON", help="the interpreter of another Roost version, for the part 'swap'")
    parser.add_argument("--words", type=int, default=1000, help="words in a long prompt, at about 2 tokens each")
    parser.add_argument("--returns", type=int, default=3, help="returning turns per contender in the part 'return'")
    parser.add_argument("--swaps", type=int, default=40, help="swaps per version in the part 'swap'")
    parser.add_argument("--tokens", type=int, default=8, help="output tokens per turn")
    args = parser.parse_args()
    only = set(args.only.split(",")) - {""}
    if unknown := only - set(known):
        parser.error(f"--only: {', '.join(sorted(unknown))} is not one of {', '.join(known)}")
    names, parts = ([each for each in group if each in only] or list(group) for group in ((*ROOSTS, *PEERS), PARTS))
    if min(args.words, args.returns, args.swaps, args.tokens) <= 0:
        parser.error("--words, --returns, --swaps and --tokens must be positive")
    if args.baseline and not which(args.baseline):
        parser.error(f"--baseline: {args.baseline} is not an executable file")
    if absent := missing(*{"ollama" if name == "ollama" else "llama-server" for name in names if name != "roost-built-in"}):
        parser.error(f"not installed: {', '.join(absent)}; run scripts/install_model_servers.sh llama.cpp ollama")
    with tempfile.TemporaryDirectory(prefix="roost-conversations-") as folder:
        setup = SwapSetup(Path(folder).resolve(), resident=1)
        write_models(setup)
        measures = dict(zip(PARTS, (measure_return, measure_slots, measure_swap), strict=True))
        rows = [row for part in parts for row in measures[part](names, setup, args)]
    print(f"\n{'':48} {'contender':15} {'result':>8} {'required':>9} {'target':>7}")
    for row in rows:
        print(f"{row.what:48} {row.contender:15} {row.result:>8} {row.required:>9} {row.target:>7}")


if __name__ == "__main__":
    main()
