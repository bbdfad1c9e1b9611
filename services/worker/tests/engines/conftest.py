"""Engine fixtures, each with a small, fast model, so that one suite runs on all engines."""

import importlib.util
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import tiny_gguf
from engine_subjects import (
    API_KEY,
    SERVED_NAME,
    Subject,
    llama_server_subject,
    needs_xllamacpp,
    openai_subject,
    simulated_subject,
)

from roost.worker.engines.interface import Engine


@pytest.fixture(scope="session")
def completions_server(tiny_model: Path) -> Iterator[str]:
    """Return the address of llama.cpp's server, which serves the tiny model as SERVED_NAME and requires API_KEY."""
    if importlib.util.find_spec("xllamacpp") is None:
        pytest.skip("xllamacpp is not installed (it embeds the OpenAI-compatible server)")
    command = [sys.executable, str(Path(tiny_gguf.__file__).with_name("completions_server.py")), str(tiny_model), SERVED_NAME]
    environment = {**os.environ, "ROOST_TEST_KEY": API_KEY}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment, text=True
    ) as process:
        assert process.stdout is not None
        line = next((line for line in process.stdout if line.startswith("ADDRESS ")), "")
        assert line, "the server ended before it listened"
        yield line.split()[1]
        process.kill()


@pytest.fixture(
    params=[
        "simulated",
        pytest.param("llama-server", marks=needs_xllamacpp),
        "openai",
    ]
)
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Subject:
    """Each engine in turn."""
    if request.param == "simulated":
        return simulated_subject()
    if request.param == "llama-server":
        return llama_server_subject(request.getfixturevalue("tiny_model"), tmp_path)
    return openai_subject(request.getfixturevalue("completions_server"))


@pytest.fixture
async def engine(subject: Subject) -> AsyncIterator[Engine]:
    """The subject's engine, closed afterwards."""
    engine = subject.make()
    yield engine
    await engine.close()
