"""Measure tokens per second for each engine and for a bare llama.cpp server, with 1, 4 and 16 concurrent clients.

    python bench/worker/bench_engines.py [--clients 1,4,16] [--tokens 48] [--rounds 5]

All are loaded at once, with 1 thread each, and run in interleaved rounds so that other load affects them equally. The table shows medians
per wall second and per CPU second, and their ratios to the bare server, whose client counts events without parsing them. The engines are
driven from this process, as in a worker. Prompts differ in their first words, which defeats prefix caching.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import GeneratedToken, Sampling
from roost.worker.engines.llama_server.engine import LlamaServerModel
from roost.worker.engines.llamacpp.engine import LlamaCppModel
from roost.worker.engines.registry import build_engines
from roost.worker.model_files.store.model_store import ModelStore

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/support", "tests/support"))
from subprocesses import cpu_s

MODEL = Path("~/.cache/roost/models/gemma3-270m-q4-k-m.gguf").expanduser()
CONTEXT_TOKENS = 512
BARE = "llama.cpp's server, bare"

GenerateCall = Callable[[str, int], Awaitable[int]]  # (prompt, max tokens) -> tokens generated


@dataclass(frozen=True)
class Subject:
    """A generate function under test, and the PID of the process that runs the model."""

    generate: GenerateCall
    pid: int


def serve(parallel: int) -> None:
    """Run an unmodified llama.cpp server until stdin closes."""
    import xllamacpp  # noqa: PLC0415  # only the child process needs it

    parameters = xllamacpp.CommonParams()
    parameters.model.path = str(MODEL)
    parameters.n_parallel, parameters.n_ctx = parallel, parallel * CONTEXT_TOKENS
    parameters.cpuparams.n_threads = parameters.cpuparams_batch.n_threads = 1
    parameters.hostnames, parameters.port = ["127.0.0.1"], 0
    server = xllamacpp.Server(parameters)
    print(server.listening_address, flush=True)
    sys.stdin.read()


@asynccontextmanager
async def bare(parallel: int) -> AsyncIterator[Subject]:
    command = [sys.executable, __file__, "--serve", str(parallel)]
    # Use a new session, as engine subprocesses do: the kernel shares CPU per session.
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, start_new_session=True)
    try:
        assert process.stdout is not None
        address = (await process.stdout.readline()).decode()
        async with httpx.AsyncClient(timeout=600, limits=httpx.Limits(max_connections=None), trust_env=False) as client:

            async def generate(prompt: str, tokens: int) -> int:
                body = {"prompt": prompt, "n_predict": tokens, "temperature": 0, "ignore_eos": True, "stream": True}
                received = 0
                async with client.stream("POST", f"{address.strip()}/completion", json=body) as response:
                    async for block in response.aiter_raw():
                        received += block.count(b'"stop":false')
                return received

            yield Subject(generate, process.pid)
    finally:
        process.kill()
        await process.wait()


def engine_subject(model: LlamaServerModel | LlamaCppModel) -> Subject:
    async def generate(prompt: str, tokens: int) -> int:
        async with aclosing(model.generate(prompt, Sampling(max_tokens=tokens))) as events:
            return sum([isinstance(event, GeneratedToken) async for event in events])

    return Subject(generate, model.pid)


def combined_cpu_s(pid: int) -> float:
    """Return the CPU seconds used by this process and by `pid`."""
    return time.process_time() + cpu_s(pid)


async def rate(subject: Subject, clients: int, tokens: int, prompts: itertools.count[int]) -> tuple[float, float]:
    """Return tokens per wall second and per CPU second."""
    began_at, used_s = time.perf_counter(), combined_cpu_s(subject.pid)
    received = sum(
        await asyncio.gather(*(subject.generate(f"{next(prompts)} is the number of a story about", tokens) for _ in range(clients)))
    )
    return received / (time.perf_counter() - began_at), received / (combined_cpu_s(subject.pid) - used_s)


async def measure(clients: int, tokens: int, rounds: int) -> dict[str, tuple[float, float]]:
    store = ModelStore(Catalogue(), MODEL.parent)
    engines = build_engines(EngineContext(files=store))
    prompts = itertools.count(1)
    rates: dict[str, list[tuple[float, float]]] = {}
    async with bare(clients) as alone:
        subjects = {BARE: alone}
        for name in ("llama-server", "llamacpp"):
            spec = ModelSpec("gemma", name, f"path:{MODEL}", MODEL.stat().st_size, context_tokens=CONTEXT_TOKENS, max_parallel=clients)
            model = await engines[name].load(spec)
            assert isinstance(model, LlamaServerModel | LlamaCppModel)
            subjects[name] = engine_subject(model)
        for number in range(rounds + 1):
            order = list(subjects)[number % 3 :] + list(subjects)[: number % 3]
            for name in order:
                found = await rate(subjects[name], clients, tokens, prompts)
                if number:  # the first round warms up
                    rates.setdefault(name, []).append(found)
        for engine in engines.values():
            await engine.close()
    return {
        name: (statistics.median(each[0] for each in found), statistics.median(each[1] for each in found)) for name, found in rates.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clients", default="1,4,16")
    parser.add_argument("--tokens", type=int, default=48)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--serve", type=int, default=0, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        serve(args.serve)
        return
    print("clients  engine                     tokens/s  of bare   tokens/CPU-second  of bare")
    for clients in map(int, args.clients.split(",")):
        found = asyncio.run(measure(clients, args.tokens, args.rounds))
        for name, (per_s, per_cpu_s) in found.items():
            shares = (per_s / found[BARE][0], per_cpu_s / found[BARE][1])
            print(f"{clients:7}  {name:25} {per_s:9.1f} {shares[0]:8.2f} {per_cpu_s:19.1f} {shares[1]:8.2f}", flush=True)


if __name__ == "__main__":
    main()
