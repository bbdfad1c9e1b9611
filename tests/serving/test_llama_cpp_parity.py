"""Compare the gateway's chunks with those of llama.cpp's own server, using OpenAI's client and the same model and prompts."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import openai
import pytest
from client_examples import ROOT
from engine_subjects import API_KEY, needs_xllamacpp
from local_cluster import LocalCluster, await_port, clean_environment
from openai.types.chat import ChatCompletionChunk
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), needs_xllamacpp]
PROMPTS = ("the cat sat", "hello world", "a b c", "be good to me", "wa ne do")
MODELS = """
[models.tiny]
engine = "llama-server"
source = "path:{path}"
limits = {{ context_tokens = 256 }}
"""


@contextmanager
def llama_cpp(model: Path) -> Iterator[str]:
    """Start llama.cpp's server and yield its address."""
    command = [sys.executable, str(ROOT / "tests/support/models/completions_server.py"), str(model), "tiny"]
    environment = {**os.environ, "ROOST_TEST_KEY": API_KEY}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment, text=True
    ) as process:
        assert process.stdout is not None
        yield next(line.split()[1] for line in process.stdout if line.startswith("ADDRESS "))
        process.kill()


@pytest.fixture
def clients(tmp_path: Path) -> Iterator[tuple[openai.OpenAI, openai.OpenAI]]:
    """Create one client for the gateway and one for the server."""
    model = write_tiny_gguf(tmp_path / "tiny.gguf")
    (tmp_path / "models.toml").write_text(MODELS.format(path=model))
    cluster, http_port, port = LocalCluster(tmp_path, tmp_path / "models.toml"), free_port(), free_port()
    flags = ["--http-port", str(http_port), "--port", str(port), "--metrics-port", "0", "--cluster", cluster.address]
    try:
        cluster.start_coordinator()
        cluster.start_worker("worker-1")
        cluster.await_live(1)
        with (
            llama_cpp(model) as address,
            subprocess.Popen(
                [sys.executable, "-m", "roost.gateway", *flags], stderr=subprocess.DEVNULL, env=clean_environment()
            ) as gateway,
        ):
            try:
                await_port(port, gateway)
                with (
                    openai.OpenAI(base_url=f"http://127.0.0.1:{http_port}/v1", api_key="any") as ours,
                    openai.OpenAI(base_url=f"{address}/v1", api_key=API_KEY) as theirs,
                ):
                    yield ours, theirs
            finally:
                gateway.terminate()
    finally:
        cluster.stop()


def completion(client: openai.OpenAI, prompt: str) -> list[tuple[str, str | None]]:
    chunks = client.completions.create(model="tiny", prompt=prompt, max_tokens=24, temperature=0, stream=True)
    return [(chunk.choices[0].text, chunk.choices[0].finish_reason) for chunk in chunks]


def chat(client: openai.OpenAI, prompt: str) -> list[tuple[str | None, str | None, str | None] | tuple[int, int]]:
    """Text, role and reason of each chunk, and the counts at the end."""

    def content_of(chunk: ChatCompletionChunk) -> tuple[str | None, str | None, str | None] | tuple[int, int]:
        if chunk.usage is not None:
            return chunk.usage.prompt_tokens, chunk.usage.completion_tokens
        choice = chunk.choices[0]
        return choice.delta.content or None, choice.delta.role, choice.finish_reason  # theirs begins with null, OpenAI's with ""

    chunks = client.chat.completions.create(
        model="tiny",
        messages=[{"role": "user", "content": prompt}],
        max_tokens=24,
        temperature=0,
        stream=True,
        stream_options={"include_usage": True},
    )
    return [content_of(chunk) for chunk in chunks]


def test_the_chunks_are_those_of_llama_cpps_own_server(clients: tuple[openai.OpenAI, openai.OpenAI]) -> None:
    ours, theirs = clients
    for prompt in PROMPTS:
        assert completion(ours, prompt) == completion(theirs, prompt)
        assert chat(ours, prompt) == chat(theirs, prompt)
