"""Count the tokens that two real vLLMs compute for scaled-down agents, behind Roost, smg and round robin in turn.

    python bench/placement/bench_work_vllm.py TRACES [--smg PROGRAM] [--agents 8] [--steps 25] [--seed 1]

TRACES is a folder with claude_code_sessions.jsonl.gz. Needs a CPU build of `vllm` on PATH, and smg in an environment of its own.
Lengths and the KV cache are 1/16 of the trace's and of an 80 GB GPU's. The model is SmolLM2 135M, cut to 2 layers with random weights.
Each router gets the same steps in other words, so none profits from another's cache. Roost starts with nothing loaded.

The simulator's prediction replays each run's arrivals, at the speeds that Roost's workers have measured.
The exit status is 1 if Roost's tokens exceed 1.05 times smg's, or if one server gets under 30 % of them.
"""

import argparse
import asyncio
import itertools
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

import httpx

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from work.routers import CACHE_TOKENS, MODEL, computed_tokens, measured_server, start_roost, start_smg, start_vllms

from roost.sim import BatchingServer, PrefixTrace, Reports, Simulation
from roost.sim.prefix_trace import TracedRequest
from roost.sim.prefixes import BlockIds
from roost.sim.traces import read_prefix_trace

SCALE: Final = 16
MAX_PROMPT_TOKENS: Final = 120_000
SYSTEM_TOKENS: Final = 8192
MAX_OUTPUT_TOKENS: Final = 200
PAUSE_SCALE: Final = 4
MAX_PAUSE_S: Final = 5.0
START_GAP_S: Final = 2.0
REQUIRED_RATIO: Final = 1.05
REQUIRED_SHARE: Final = 0.3
# With its space, each is one token of 4 bytes.
WORDS: Final = (
    "the",
    "and",
    "for",
    "you",
    "are",
    "can",
    "not",
    "was",
    "but",
    "all",
    "one",
    "has",
    "its",
    "out",
    "our",
    "new",
    "how",
    "may",
)


class Step(NamedTuple):
    """A request as it was sent, and its time."""

    request: TracedRequest
    seconds: float


def scaled_agents(traces: Path, count: int, steps: int, seed: int) -> list[list[TracedRequest]]:
    """Draw conversations, and return the first steps of each, without its subagents."""
    conversations = read_prefix_trace(traces / "claude_code_sessions.jsonl.gz").conversations
    own_steps = [[step for step in each if isinstance(step, TracedRequest)][:steps] for each in conversations]
    fitting = [each for each in own_steps if len(each) == steps and max(step.prompt_tokens for step in each) <= MAX_PROMPT_TOKENS]
    return [[_scaled(step) for step in each] for each in Random(seed).sample(fitting, count)]


def _scaled(step: TracedRequest) -> TracedRequest:
    blocks = step.blocks.with_system_prompt(SYSTEM_TOKENS)
    block_tokens = blocks.block_tokens // SCALE
    return TracedRequest(
        MODEL,
        block_tokens * len(blocks.expand()) + 1,
        min(MAX_OUTPUT_TOKENS, 2 + step.output_tokens // SCALE),
        BlockIds(blocks.runs, block_tokens),
        pause_s=min(MAX_PAUSE_S, step.pause_s / PAUSE_SCALE),
    )


def prompt_of(request: TracedRequest, router: str) -> str:
    blocks = request.blocks
    words = [word for block in blocks.expand() for word in Random(f"{router} {block}").choices(WORDS, k=blocks.block_tokens)]
    return " ".join(words)


async def run_agents(agents: Sequence[Sequence[TracedRequest]], router: str, ports: Iterator[int]) -> list[Step]:
    """Send each agent's steps to the next of `ports`, one after the other."""
    steps = []
    began = time.monotonic()

    async def run_agent(number: int, http: httpx.AsyncClient) -> None:
        await asyncio.sleep(number * START_GAP_S)
        for request in agents[number]:
            messages = [{"role": "user", "content": prompt_of(request, router)}]
            body = {"model": MODEL, "messages": messages, "max_tokens": request.output_tokens, "ignore_eos": True, "stream": True}
            await asyncio.sleep(request.pause_s)
            sent = time.monotonic()
            response = await http.post(f"http://127.0.0.1:{next(ports)}/v1/chat/completions", json=body)
            if not response.text.rstrip().endswith("[DONE]"):
                sys.exit(f"a request through {router} failed with status {response.status_code}: {response.text[-500:]}")
            steps.append(Step(request._replace(arrival_s=sent - began), time.monotonic() - sent))

    async with httpx.AsyncClient(timeout=HANG_TIMEOUT_S, trust_env=False, headers={"Connection": "close"}) as http:
        await asyncio.gather(*(run_agent(number, http) for number in range(len(agents))))
    return sorted(steps, key=lambda step: step.request.arrival_s)


def predicted_tokens(steps: Sequence[Step], server: BatchingServer, policy: str) -> tuple[float, float]:
    """Return the prompt tokens that simulated servers compute, and those of a perfect cache."""
    trace = PrefixTrace(requests=[step.request for step in steps])
    totals = Simulation(workers=2, trace=trace, server=server, policy=policy, may_queue=True, reports=Reports()).run().totals
    return totals["computed_tokens"], totals["perfect_tokens"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", type=Path, help="folder of the traces")
    parser.add_argument("--smg", default="smg", help="smg's program")
    parser.add_argument("--agents", type=int, default=8)
    parser.add_argument("--steps", type=int, default=25, help="of each agent")
    parser.add_argument("--seed", type=int, default=1, help="seed for the conversations")
    options = parser.parse_args()
    vllm = shutil.which("vllm", path=SEARCH_PATH) or sys.exit("vllm is not on PATH")
    smg = shutil.which(options.smg) or sys.exit(f"{options.smg} was not found; give its path with --smg")
    agents = scaled_agents(options.traces, options.agents, options.steps, options.seed)
    tokens: dict[str, list[int]] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = start_vllms(stack, folder, vllm)
        cluster, gateway_port = start_roost(stack, folder, servers)
        routers = {"Roost": [gateway_port], "smg": [start_smg(stack, folder, smg, servers)], "round robin": servers}
        print(f"{len(agents)} agents of {options.steps} steps, and caches of {CACHE_TOKENS:,} tokens", flush=True)
        for router, ports in routers.items():
            before = list(map(computed_tokens, servers))
            steps = asyncio.run(run_agents(agents, router, itertools.cycle(ports)))
            tokens[router] = [computed_tokens(port) - earlier for port, earlier in zip(servers, before, strict=True)]
            policy = "expected-wait" if router == "Roost" else "round-robin"
            predicted, perfect = predicted_tokens(steps, measured_server(cluster), policy)
            total = sum(tokens[router])
            figures = (
                f"{total:,} tokens ({total / perfect:.2f} × a perfect cache's), {min(tokens[router]) / total:.0%} on the less used server"
            )
            prediction = "" if router == "smg" else f"; simulated: {predicted:,.0f} tokens"
            print(f"{router}: {figures}, mean step {fmean(step.seconds for step in steps):.2f} s{prediction}", flush=True)
    ratio = sum(tokens["Roost"]) / sum(tokens["smg"])
    print(f"Roost against smg: {ratio:.2f} (required: {REQUIRED_RATIO})")
    sys.exit(ratio > REQUIRED_RATIO or min(tokens["Roost"]) < REQUIRED_SHARE * sum(tokens["Roost"]))


if __name__ == "__main__":
    main()
