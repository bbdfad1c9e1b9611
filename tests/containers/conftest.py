"""Fixtures: the Docker engine, if one is available, and the Compose stacks. An idle stack still uses CPU, so none outlives its module."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from tiny_gguf import write_tiny_gguf

from tests.containers.stack import GOSSIP, HYBRID, OVERRIDES, REPLICATED, SECURE, Stack, StackSpec, run
from tests.containers.stack_client import OWN_MODEL


@pytest.fixture(scope="session")
def engine() -> str:
    """The engine's version. Without an engine the test is skipped, saying so; where CI is true that is a failure."""
    response = _engine_version()
    if response.startswith("!"):
        reason = f"no Docker engine with Compose answers: {response[1:]}"
        if os.environ.get("CI", "").lower() == "true":
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
    return response


@pytest.fixture(scope="session")
def models_archive(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Where the first of several stacks leaves its prepared models for the others."""
    archive = tmp_path_factory.mktemp("stacks") / "models.tar"
    yield archive
    archive.unlink(missing_ok=True)


@pytest.fixture(scope="module")
def stack(engine: str, models_archive: Path) -> Iterator[Stack]:
    """The compose stack without Grafana: built, started, healthy. Removed with its volumes and images when the module ends."""
    yield from started(HYBRID, models_archive)


@pytest.fixture(scope="module")
def gossip_stack(engine: str, models_archive: Path) -> Iterator[Stack]:
    """The same without a coordinator. Removed with its volumes and images when the module ends."""
    yield from started(GOSSIP, models_archive)


@pytest.fixture(scope="module")
def replicated_stack(engine: str, models_archive: Path) -> Iterator[Stack]:
    """With three coordinators and three etcd. Removed with its volumes and images when the module ends."""
    yield from started(REPLICATED, models_archive)


@pytest.fixture(scope="module")
def secure_stack(engine: str, models_archive: Path) -> Iterator[Stack]:
    """With certificates, keys and tokens. Removed with its volumes and images when the module ends."""
    yield from started(SECURE, models_archive)


def started(spec: StackSpec, models: Path) -> Iterator[Stack]:
    folder = Path(tempfile.mkdtemp(dir=models.parent))
    folder.chmod(0o755)  # the containers have a user of their own
    write_tiny_gguf(folder / f"{OWN_MODEL}.gguf").chmod(0o644)
    stack = Stack(spec, overrides=OVERRIDES, settings={"ROOST_MODELS_FOLDER": str(folder)})
    try:
        try:
            stack.up(models)
        except AssertionError as failure:
            failure.add_note(stack.logs())
            raise
        yield stack
    finally:
        stack.remove()


def _engine_version() -> str:
    """Return the server's version, or "!" followed by the reason that there is none."""
    if shutil.which("docker") is None:
        return "!there is no docker command"
    engine = run("docker", "info", "--format", "{{.ServerVersion}}", deadline_s=HANG_TIMEOUT_S)
    if engine.returncode != 0:
        return "!" + (engine.stderr.strip().splitlines() or ["docker info failed"])[-1]
    compose = run("docker", "compose", "version", "--short", deadline_s=HANG_TIMEOUT_S)
    return engine.stdout.strip() if compose.returncode == 0 else "!docker compose is missing"
