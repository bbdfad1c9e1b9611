"""Start two small vLLMs, and Roost and smg in front of them."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import fmean
from typing import Final

import httpx
from gateway_process import gateway
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from prometheus_client.parser import text_string_to_metric_families
from unique_ports import free_port

from roost.scheduler.registry import DEFAULT_POLICY
from roost.sim import BatchingServer

MODEL: Final = "m"
BLOCK_TOKENS: Final = 32
CACHE_TOKENS: Final = 840 * BLOCK_TOKENS
CHUNK_TOKENS: Final = 512
VLLM_ARGS: Final = (
    "serve HuggingFaceTB/SmolLM2-135M-Instruct --load-format dummy --dtype float32 --enforce-eager --enable-prompt-tokens-details "
    f'--served-model-name {MODEL} --hf-overrides {{"num_hidden_layers":2}} --max-num-seqs 64 --max-num-batched-tokens {CHUNK_TOKENS} '
    f"--block-size {BLOCK_TOKENS} --num-gpu-blocks-override {CACHE_TOKENS // BLOCK_TOKENS} --kv-cache-memory-bytes 200M --host 127.0.0.1"
)
ONE_THREAD: Final = {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_NO_USAGE_STATS": "1"}


def _start(stack: ExitStack, log: Path, command: Sequence[str]) -> subprocess.Popen[bytes]:
    output = stack.enter_context(log.open("wb"))
    process = stack.enter_context(subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | ONE_THREAD))
    stack.callback(process.terminate)
    return process


def _await(process: subprocess.Popen[bytes], log: Path, url: str, is_ready: Callable[[httpx.Response], bool]) -> None:
    deadline = time.monotonic() + 2 * HANG_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            if is_ready(httpx.get(url, trust_env=False).raise_for_status()):
                return
        time.sleep(0.5)
    sys.exit(f"{log.stem} did not start:\n{log.read_text(errors='replace')[-3000:]}")


def start_vllms(stack: ExitStack, folder: Path, program: str) -> list[int]:
    """Start two servers, warm them up and return their ports."""
    logs = {port: folder / f"vllm-{port}.log" for port in (free_port(), free_port())}
    processes = {port: _start(stack, log, [program, *VLLM_ARGS.split(), "--port", str(port)]) for port, log in logs.items()}
    for port, process in processes.items():
        _await(process, logs[port], f"http://127.0.0.1:{port}/health", lambda _: True)
        body = {"model": MODEL, "prompt": "Hello " * 600, "max_tokens": 4}
        httpx.post(f"http://127.0.0.1:{port}/v1/completions", json=body, timeout=HANG_TIMEOUT_S, trust_env=False).raise_for_status()
    return list(logs)


def computed_tokens(port: int) -> int:
    """Return the prompt tokens that a server has not found in its cache so far."""
    page = httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text
    values = {sample.name: sample.value for family in text_string_to_metric_families(page) for sample in family.samples}
    return round(values["vllm:prefix_cache_queries_total"] - values["vllm:prefix_cache_hits_total"])


def start_smg(stack: ExitStack, folder: Path, program: str, servers: Sequence[int]) -> int:
    """Start smg with its default, cache-aware policy, and return its port."""
    port = free_port()
    log = folder / "smg.log"
    flags = f"launch --host 127.0.0.1 --port {port} --prometheus-host 127.0.0.1 --prometheus-port {free_port()} --log-level warn"
    urls = [f"http://127.0.0.1:{server}" for server in servers]
    process = _start(stack, log, [program, *flags.split(), "--disable-tokenizer-autoload", "--worker-urls", *urls])
    _await(process, log, f"http://127.0.0.1:{port}/workers", lambda page: sum(w["is_healthy"] for w in page.json()["workers"]) == len(urls))
    return port


def start_roost(stack: ExitStack, folder: Path, servers: Sequence[int]) -> tuple[LocalCluster, int]:
    """Start a coordinator, a worker for each server and a gateway. Return the cluster and the gateway's port."""
    cluster = LocalCluster(folder, policy=DEFAULT_POLICY)
    stack.callback(cluster.stop)
    cluster.start_coordinator()
    for server in servers:
        models = folder / f"models-{server}.toml"
        models.write_text(f'[models.{MODEL}]\nengine = "openai"\nsource = "http://127.0.0.1:{server}/v1#{MODEL}"\n')
        cluster.start_worker(f"worker-{server}", "--models", str(models), "--models-dir", str(folder / f"store-{server}"))
    cluster.await_live(len(servers))
    port = free_port()
    stack.enter_context(gateway(cluster, port, free_port()))
    return cluster, port


def measured_server(cluster: LocalCluster) -> BatchingServer:
    """Return a simulated server with the speeds that Roost's workers have measured."""
    speeds = [timing.speeds for worker in cluster.state().workers for timing in worker.report.timings if timing.speeds.step_s]
    return BatchingServer(
        cache_tokens=CACHE_TOKENS,
        chunk_tokens=CHUNK_TOKENS,
        step_s=fmean(each.step_s for each in speeds),
        token_s=fmean(each.token_s for each in speeds),
        attend_s=fmean(each.attend_s for each in speeds),
        read_s=fmean(each.read_s for each in speeds),
    )
