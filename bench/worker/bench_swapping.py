"""Compare Roost with llama.cpp's router and Ollama when there is memory for only 2 of 4 models.

    python bench/worker/bench_swapping.py [--rounds 3] [--seconds 10] [--clients 8] [--tokens 16] [--baseline PYTHON] [--only NAME,...]
    python bench/worker/bench_swapping.py --latency [--swaps 20]
    python bench/worker/bench_swapping.py --agents 2 --rounds 1 --only roost-built-in,ollama

Needs llama-server and ollama: scripts/install_model_servers.sh llama.cpp ollama. A default run takes about 4 minutes.
conda-forge builds llama.cpp without AVX. For a fair comparison, build it for your CPU and link it into $ROOST_TEST_SERVERS/bin.

The models are 4 copies of SmolLM2 135M (Q8_0) that differ in one byte. All contenders get the same files and request sequence, and
no setting except the limit on memory or loaded models. They run in turns, in rotating order, and each turn starts new processes with no
model loaded.
Clients are closed-loop, send unstreamed chats, and pick models with Zipf popularity (48%, 24%, 16%, 12%). They send for `--seconds`, and
the turn ends with the last response, so a starved request counts. Failures are not retried and are left out of throughput and latency.
Loads and the most models in memory at once ("at once") are counted in the same way for all: from the processes that run a model.
"router" is llama.cpp's router. The "-tuned" contenders show what flags would gain: 1 thread per model, so that 2 busy models do not spin on
each other's cores, 4 short slots, and none of the steps of a load that Roost skips. "baseline" is the Roost that `--baseline` runs.

With --latency, there is memory for 1 model. All contenders run at once, and take turns at 1-token requests that alternate between 2 models.

With --agents, there is memory for 1 model too, and each agent has its own. An agent does 2 tasks of 8 steps, with a tool time of about
0.3 s between steps and a pause of 10 s between tasks. Its conversation grows by about 50 tokens a step. So small a model makes no
proper tool calls, and Ollama offers no tools for it, so they are plain text: Roost has to learn that the agents return.
"""

import argparse
import asyncio
import random
import statistics
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from shutil import which
from zlib import crc32

import httpx
import psutil

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.scheduler.registry import DEFAULT_POLICY
from roost.v1 import worker_pb2
from roost.worker.model_files.store.model_store import ModelStore

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))

from gateway_process import gateway
from installed_servers import SEARCH_PATH, create_in_ollama, descendants, is_alive, llama_router, missing, ollama
from local_cluster import LocalCluster
from unique_ports import free_port

MODELS = ("model-1", "model-2", "model-3", "model-4")
POPULARITY = (1, 1 / 2, 1 / 3, 1 / 4)
RESIDENT = 2
TIMEOUT_S = 120.0
WATCH_S = 0.05  # well below the time that a load takes
SETTLE_S = 0.2  # lets one contender's background work end before the next one is timed
WORKER = "worker-1"
AGENT_TASKS, TASK_STEPS, PAUSE_S = 2, 8, 10.0
TOOL_WORDS = ("file", "line", "test", "passed", "failed", "error", "value", "name", "list", "return")


@dataclass(frozen=True)
class SwapSetup:
    """`folder` holds the model files in models/, and the contenders' own files."""

    folder: Path
    resident: int = RESIDENT
    python: str = ""  # runs Roost, if not this interpreter's fork server
    models: tuple[str, ...] = MODELS  # at most 8

    def file(self, model: str) -> Path:
        return self.folder / "models" / f"{model}.gguf"


@dataclass
class SwapTally:
    """A contender's results. `rates` has the completed requests per second of each turn."""

    rates: list[float] = field(default_factory=list)
    latencies_s: list[float] = field(default_factory=list)
    failures: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    tokens: int = 0
    loads: int = 0
    most_resident: int = 0


Endpoint = tuple[str, int]  # the base URL, and the process whose descendants run the models


def write_models(setup: SwapSetup) -> None:
    """Write copies that differ in the lowest bits of one weight. Ollama would load identical files as one model."""
    catalogue = builtin_catalogue()
    source = ModelStore(catalogue, Path("~/.cache/roost/models").expanduser()).prepare(catalogue.get("smollm2-135m"), print)
    content = bytearray(source.read_bytes())
    setup.file(setup.models[0]).parent.mkdir()
    for number, model in enumerate(setup.models):
        content[-4] = content[-4] & ~7 | number
        setup.file(model).write_bytes(content)


@contextmanager
def run_roost(engine: str, setup: SwapSetup) -> Iterator[Endpoint]:
    """Start a coordinator, a gateway and a worker. The first turn learns the models' size, and the budget holds `resident` + 0.5."""
    folder = setup.folder / f"{engine}-{crc32(repr(setup).encode()):08x}"  # sizes depend on Roost's version
    is_first = not folder.exists()
    folder.mkdir(exist_ok=True)
    keys = f'preset = "llama.cpp"\noptions.program = "{which("llama-server", path=SEARCH_PATH)}"\n' if engine == "command" else ""
    (folder / "models.toml").write_text("".join(f'[models.{model}]\nsource = "path:{setup.file(model)}"\n{keys}' for model in setup.models))
    flags = ("--models-dir", str(folder))

    @contextmanager
    def started(memory: str) -> Iterator[tuple[LocalCluster, str]]:
        cluster = LocalCluster(folder, folder / "models.toml", policy=DEFAULT_POLICY, worker_args=flags, python=setup.python)
        port = free_port()
        try:
            cluster.start_coordinator()
            cluster.start_worker(WORKER, "--memory", memory)
            cluster.await_live(1)
            with gateway(cluster, port, free_port()):
                yield cluster, f"http://127.0.0.1:{port}"
        finally:
            cluster.stop()

    if is_first:
        with started("8GB") as (cluster, url), cluster.worker(WORKER) as worker:
            for model in setup.models:
                httpx.post(f"{url}/v1/chat/completions", json=chat(model, 0, 1), timeout=TIMEOUT_S, trust_env=False).raise_for_status()
                worker.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model=model, when_free=True), timeout=TIMEOUT_S)
            sizes = [model.size_bytes for model in worker.ListModels(worker_pb2.ListModelsRequest(), timeout=TIMEOUT_S).catalogue]
        (folder / "budget").write_text(str(round(max(sizes) * (setup.resident + 0.5))))
    with started((folder / "budget").read_text()) as (cluster, url):
        yield url, cluster.workers[WORKER].pid


@contextmanager
def run_router(tuning: str, setup: SwapSetup) -> Iterator[Endpoint]:
    with llama_router(setup.folder, setup.folder / "models", "--models-max", str(setup.resident), *tuning.split()) as server:
        yield server.url, server.pid


@contextmanager
def run_ollama(setup: SwapSetup, *, is_tuned: bool) -> Iterator[Endpoint]:
    tuning = {"OLLAMA_NUM_PARALLEL": "4", "OLLAMA_CONTEXT_LENGTH": "512"} if is_tuned else {}
    home = setup.folder / f"ollama-{is_tuned}"
    home.mkdir(exist_ok=True)
    with ollama(home, OLLAMA_MAX_LOADED_MODELS=str(setup.resident), **tuning) as server:
        if not server.get("/api/tags")["models"]:
            for model in setup.models:
                create_in_ollama(server, model, setup.file(model), threads=1 if is_tuned else 0)
        yield server.url, server.pid


CONTENDERS: dict[str, Callable[[SwapSetup], AbstractContextManager[Endpoint]]] = {
    "roost-built-in": partial(run_roost, "llama-server"),
    "roost-command": partial(run_roost, "command"),
    "router": partial(run_router, ""),
    "router-tuned": partial(run_router, "--threads 1 --ctx-size 2048 --no-warmup --cache-ram 0 --fit off"),
    "ollama": partial(run_ollama, is_tuned=False),
    "ollama-tuned": partial(run_ollama, is_tuned=True),
}


def chat(model: str, number: int, tokens: int) -> dict[str, object]:
    """Build a request. Its system message keeps a template's default one out, so that all contenders see the same prompt."""
    messages = [{"role": "system", "content": "You write."}, {"role": "user", "content": f"{number}: Tell a long story about a fox."}]
    return {"model": model, "messages": messages, "max_tokens": tokens, "temperature": 0}


@contextmanager
def counting_loads(pid: int, folder: Path, tally: SwapTally) -> Iterator[None]:
    """Count the descendants of `pid` that run a model."""
    runners: set[psutil.Process] = set()
    done = threading.Event()

    def runs_model(process: psutil.Process) -> bool:
        with suppress(psutil.Error, OSError):
            words = process.cmdline()
            if "runner" in words[:2]:  # Ollama's runners read the file without mapping it; those without a model only list devices
                return "--model" in words
            return f"{folder}/models/" in Path(f"/proc/{process.pid}/maps").read_text("utf-8")
        return False

    def watch() -> None:
        while not done.wait(WATCH_S):
            running = {process for process in descendants(pid) if process in runners or runs_model(process)}
            runners.update(running)
            tally.most_resident = max(tally.most_resident, sum(map(is_alive, running)))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()
    tally.loads += len(runners)


async def send_load(url: str, args: argparse.Namespace, seed: int, tally: SwapTally) -> None:
    rng, began_at, completed = random.Random(seed), time.perf_counter(), len(tally.latencies_s)

    async def client(http: httpx.AsyncClient) -> None:
        while (sent_at := time.perf_counter()) < began_at + args.seconds:
            body = chat(rng.choices(MODELS, POPULARITY)[0], rng.randrange(10_000), args.tokens)
            try:
                response = await http.post("/v1/chat/completions", json=body)
                failure = "" if response.is_success else f"HTTP {response.status_code} {response.text[:120]}"
            except httpx.TransportError as error:
                failure = type(error).__name__
            if failure:
                tally.failures[failure] += 1
                await asyncio.sleep(0.1)
            else:
                tally.latencies_s.append(time.perf_counter() - sent_at)
                tally.tokens += response.json()["usage"]["completion_tokens"]

    # No keep-alive: a server that closes an idle connection would cause a failure that has nothing to do with swapping.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False, limits=limits) as http:
        await asyncio.gather(*(client(http) for _ in range(args.clients)))
    seconds = time.perf_counter() - began_at
    tally.seconds += seconds
    tally.rates.append((len(tally.latencies_s) - completed) / seconds)


def run_agents(url: str, args: argparse.Namespace, seed: int) -> list[float]:
    """Return the seconds that each task of each agent took."""

    def work(number: int) -> list[float]:
        rng, took_s = random.Random(f"{seed} {number}"), []
        messages = [{"role": "system", "content": f"You are agent {number}."}]
        time.sleep(number)
        for task in range(AGENT_TASKS):
            time.sleep(PAUSE_S if task else 0.0)
            began_at = time.perf_counter()
            for step in range(TASK_STEPS):
                time.sleep(rng.lognormvariate(-1.2, 0.6) if step else 0.0)
                messages.append({"role": "user", "content": f"The tool printed: {' '.join(rng.choices(TOOL_WORDS, k=15))}. Explain it."})
                body = {"model": MODELS[number], "messages": messages, "max_tokens": args.tokens, "temperature": 0}
                response = httpx.post(f"{url}/v1/chat/completions", json=body, timeout=10 * TIMEOUT_S, trust_env=False).raise_for_status()
                messages.append({"role": "assistant", "content": response.json()["choices"][0]["message"]["content"]})
            took_s.append(time.perf_counter() - began_at)
        return took_s

    with ThreadPoolExecutor(args.agents) as pool:
        return [each for tasks in pool.map(work, range(args.agents)) for each in tasks]


def compare_agents(setup: SwapSetup, tallies: Mapping[str, SwapTally], args: argparse.Namespace) -> None:
    """Print each contender's mean task time and its loads."""
    for number in range(args.rounds):
        for name, tally in tallies.items():
            with CONTENDERS[name](setup) as (url, pid), counting_loads(pid, setup.folder, tally):
                tally.latencies_s += run_agents(url, args, number)
    print("contender         task s  tasks  loads")
    for name, tally in tallies.items():
        print(f"{name:17} {statistics.fmean(tally.latencies_s):6.1f} {len(tally.latencies_s):6} {tally.loads:6}")


def print_table(tallies: Mapping[str, SwapTally]) -> None:
    print("\ncontender         requests/s  (per turn)  tokens/s   p50 s   p95 s  completed  failures  loads  at once")
    for name, tally in tallies.items():
        count = len(tally.latencies_s)
        quantiles = statistics.quantiles(tally.latencies_s, n=20, method="inclusive") if count > 1 else [float("nan")] * 19
        print(
            f"{name:17} {count / tally.seconds:10.2f}  {min(tally.rates):5.2f}-{max(tally.rates):<4.2f} "
            f"{tally.tokens / tally.seconds:9.1f} {quantiles[9]:7.2f} {quantiles[18]:7.2f} "
            f"{count:10} {tally.failures.total():9} {tally.loads:6} {tally.most_resident:8}"
        )
    for name, tally in tallies.items():
        for failure, count in tally.failures.most_common(5):
            print(f"{name}, {count} times: {failure}")


def compare_latency(setup: SwapSetup, names: list[str], swaps: int) -> None:
    """Print each contender's time for a request that needs a swap. The first 2 requests, which fill the page cache, are left out."""
    times_s: dict[str, list[float]] = {name: [] for name in names}
    with ExitStack() as running, httpx.Client(timeout=TIMEOUT_S, trust_env=False, headers={"connection": "close"}) as http:
        urls = {name: running.enter_context(CONTENDERS[name](setup))[0] for name in names}
        for number in range(swaps + 2):
            for name, url in urls.items():
                time.sleep(SETTLE_S)
                began_at = time.perf_counter()
                http.post(f"{url}/v1/completions", json={"model": MODELS[number % 2], "prompt": "Hi", "max_tokens": 1}).raise_for_status()
                times_s[name].append(time.perf_counter() - began_at)
    print("contender         median s  min s  max s")
    for name, (_, _, *measured) in times_s.items():
        print(f"{name:17} {statistics.median(measured):8.3f} {min(measured):6.3f} {max(measured):6.3f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="how long clients send in each turn")
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--tokens", type=int, default=16, help="output tokens per request")
    parser.add_argument("--baseline", metavar="PYTHON", help="the interpreter of another Roost version, as a further contender")
    parser.add_argument("--only", default=",".join(CONTENDERS), help="comma-separated contenders (default: %(default)s)")
    parser.add_argument("--latency", action="store_true", help="time single swaps instead of measuring throughput")
    parser.add_argument("--swaps", type=int, default=20, help="swaps per contender with --latency")
    parser.add_argument("--agents", type=int, choices=(2, 3, 4), help="time the tasks of this many agents instead")
    args = parser.parse_args()
    tallies = {name: SwapTally() for name in args.only.split(",")}
    if args.baseline:
        CONTENDERS["baseline"] = lambda setup: run_roost("llama-server", replace(setup, python=args.baseline))
        tallies["baseline"] = SwapTally()
    if unknown := tallies.keys() - CONTENDERS.keys():
        parser.error(f"--only: {', '.join(sorted(unknown))} is not one of {', '.join(CONTENDERS)}")
    if min(args.rounds, args.seconds, args.clients, args.tokens, args.swaps) <= 0:
        parser.error("--rounds, --seconds, --clients, --tokens and --swaps must be positive")
    if absent := missing(*{"ollama" if "ollama" in name else "llama-server" for name in tallies.keys() - {"roost-built-in", "baseline"}}):
        parser.error(f"not installed: {', '.join(absent)}; run scripts/install_model_servers.sh llama.cpp ollama")
    with tempfile.TemporaryDirectory(prefix="roost-swapping-") as folder:
        setup, names = SwapSetup(Path(folder).resolve(), 1 if args.latency or args.agents else RESIDENT), list(tallies)
        write_models(setup)
        if args.agents:
            compare_agents(setup, tallies, args)
            return
        if args.latency:
            compare_latency(setup, names, args.swaps)
            return
        for number in range(args.rounds):
            for name in names[number % len(names) :] + names[: number % len(names)]:
                with CONTENDERS[name](setup) as (url, pid), counting_loads(pid, setup.folder, tallies[name]):
                    asyncio.run(send_load(url, args, number, tallies[name]))
                print(f"round {number + 1}, {name}: {tallies[name].rates[-1]:.2f} requests/s", flush=True)
    print_table(tallies)


if __name__ == "__main__":
    main()
