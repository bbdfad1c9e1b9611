"""Certificates, tokens and gossip keys are rotated under load as documented: no request fails and no stream is interrupted."""

import asyncio
import json
import re
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import grpc
import pytest
from foreground import eventually
from fork_server import Program, run, start
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from unique_ports import free_port

from roost.flow.stream_events import Resumed
from roost.gateway.text_client import TextClient, Token
from roost.infra.tls import TlsFiles, channel_credentials

pytestmark = pytest.mark.slow
MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "100MB"
limits = { parallel = 16, context_tokens = 10000, max_tokens = 5000 }
options = { tier = "nvme-pcie4", profile = "small-l40s" }
"""
WORKERS = ("worker-1", "worker-2")
SHORT, LONG = 20, 5000  # tokens
PAUSE_S = 0.05  # between two requests of a caller: a modest load
KEY_ID = re.compile(r"\b[0-9a-f]{8}\b|\b[0-9a-f]{16}\b")


@dataclass(frozen=True)
class Encrypted:
    """A coordinator and 2 workers with sidecars. Every process has a certificate, callers also send a token, and gossip is encrypted."""

    folder: Path
    coordinator: int
    sidecars: tuple[int, ...]
    workers: tuple[int, ...]

    def roost(self, *words: str) -> str:
        done = run("roost.cli", *words, environment=clean_environment(), folder=self.folder)
        assert done.returncode == 0, done
        return done.stdout

    def operate(self, *words: str) -> str:
        """Run an operator command through the first sidecar."""
        shown = ("--tls-certificate=operator.pem", "--tls-key=operator.key", "--tls-authority=authority.pem")
        return self.roost(*words, "--coordinator", f"localhost:{self.sidecars[0]}", *shown)

    def await_known(self, token: Path, *, is_known: bool = True) -> None:
        """Wait until every server accepts, or rejects, the token. Servers check their file once a second."""
        shown = channel_credentials(TlsFiles(self.folder / "client.pem", self.folder / "client.key", self.folder / "authority.pem", token))
        endpoints = [(port, "Scheduler/GetClusterState") for port in (self.coordinator, *self.sidecars)]
        for port, method in (*endpoints, *((port, "Worker/ListModels") for port in self.workers)):
            with grpc.secure_channel(f"localhost:{port}", shown) as channel:
                call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/roost.v1.{method}")
                while is_accepted(call) is not is_known:
                    time.sleep(0.05)  # there is no event to wait on

    def await_listening(self) -> None:
        """Until every server takes connections."""
        shown = channel_credentials(TlsFiles(self.folder / "client.pem", self.folder / "client.key", self.folder / "authority.pem"))
        for port in (self.coordinator, *self.sidecars, *self.workers):
            with grpc.secure_channel(f"localhost:{port}", shown) as channel:
                grpc.channel_ready_future(channel).result(timeout=HANG_TIMEOUT_S)

    def start(self, module: str, name: str, certificate: str, *options: str) -> Program:
        shown = (("certificate", f"{certificate}.pem"), ("key", f"{certificate}.key"), ("authority", "authority.pem"))
        files = [f"--tls-{kind}={self.folder}/{file}" for kind, file in shown]
        common = ("--metrics-port=0", f"--models={self.folder}/models.toml", f"--tokens={self.folder}/tokens", *files)
        with (self.folder / f"{module}-{name}.log").open("wb") as log:
            return start(module, *common, *options, log=log, environment=clean_environment())


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Encrypted]:
    folder = tmp_path_factory.mktemp("rotation") / "certs"
    made = Encrypted(folder, free_port(), (free_port(), free_port()), (free_port(), free_port()))
    folder.mkdir(mode=0o700)
    made.roost("certs", "init", ".")
    (folder / "models.toml").write_text(MODELS)
    for role, name in CERTIFIED[1:]:
        made.roost("certs", "add", ".", role, name)
    write(folder / "load.token", made.roost("token", "client", "load", "--file", "tokens"))
    key, seed = made.roost("keys", "generate"), free_port()
    processes = []
    try:
        processes.append(made.start("roost.coordinator", "coordinator", "coordinator", f"--port={made.coordinator}"))
        for name, grpc_port, worker_port, port in zip(WORKERS, made.sidecars, made.workers, (seed, free_port()), strict=True):
            write(folder / f"{name}.keys", key)
            gossip = (
                f"--node-id={name}",
                f"--port={port}",
                f"--grpc-port={grpc_port}",
                f"--key-file={folder}/{name}.keys",
                f"--seeds=127.0.0.1:{seed}",
            )
            processes.append(made.start("roost.gossip", name, f"sidecar-{name}", *gossip))
            peers = ("--coordinator-host=localhost", f"--coordinator-port={made.coordinator}", f"--sidecar=localhost:{grpc_port}")
            processes.append(made.start("roost.worker", name, name, f"--node-id={name}", f"--port={worker_port}", *peers))
        made.await_listening()
        eventually(lambda: len(json.loads(made.operate("members", "--json"))["members"]) == len(WORKERS))  # `roost keys` calls these
        yield made
    finally:
        for process in processes:
            process.kill()
            process.wait()


CERTIFIED = (("coordinator", "coordinator"), *((role, name) for name in WORKERS for role in ("worker", "sidecar")))


def is_accepted(call: grpc.UnaryUnaryMultiCallable[bytes, bytes]) -> bool:
    try:
        call(b"", timeout=HANG_TIMEOUT_S)
    except grpc.RpcError as error:
        if cast("grpc.Call", error).code() is not grpc.StatusCode.UNAUTHENTICATED:
            raise
        return False
    return True


def write(path: Path, secret: str) -> None:
    """Replace a file atomically, because a process may be reading it."""
    new = path.with_suffix(".new")
    new.touch(0o600)
    new.write_text(secret)
    new.replace(path)


async def under_load(made: Encrypted, renew: Callable[[], None], *, may_resume: bool = False) -> None:
    """Run `renew` while some clients send request after request to the coordinator and the sidecars, and others hold one long stream.

    Fail if any request fails, or if a stream resumes on another worker without `may_resume`.
    """
    shown = TlsFiles(*(made.folder / name for name in ("client.pem", "client.key", "authority.pem", "load.token")))
    targets = (f"localhost:{made.coordinator}", ",".join(f"localhost:{port}" for port in made.sidecars))
    over, begun = asyncio.Event(), asyncio.Semaphore(0)

    async def send_short(client: TextClient) -> None:
        while not over.is_set():
            response = await client.generate_text("small", "Once upon a time", max_tokens=SHORT)
            assert response.usage.completion_tokens == SHORT
            assert may_resume or not response.resumes
            begun.release()
            await asyncio.sleep(PAUSE_S)

    async def listen(client: TextClient) -> None:
        left = SHORT  # tokens that still have to come when it is over
        while left:
            async with aclosing(client.generate("small", "Once upon a time", max_tokens=LONG)) as events:
                async for event in events:
                    assert may_resume or not isinstance(event, Resumed), event
                    if isinstance(event, Token):
                        begun.release()
                        left -= over.is_set()
                    if not left:
                        break

    async with AsyncExitStack() as clients, asyncio.TaskGroup() as tasks:
        for target in targets:
            client = await clients.enter_async_context(TextClient(target, tls=shown))
            for call in (send_short, listen):
                tasks.create_task(call(client))
                async with asyncio.timeout(HANG_TIMEOUT_S):
                    await begun.acquire()
        await asyncio.to_thread(renew)
        over.set()


async def test_certificates_are_renewed_under_load(encrypted: Encrypted) -> None:
    ports = (encrypted.coordinator, *encrypted.sidecars, *encrypted.workers)

    def renew() -> None:
        before = [ssl.get_server_certificate(("127.0.0.1", port)) for port in ports]
        for role, name in (*CERTIFIED, ("client", "client")):
            encrypted.roost("certs", "add", ".", role, name)
        assert not set(before) & {ssl.get_server_certificate(("127.0.0.1", port)) for port in ports}

    await under_load(encrypted, renew)


async def test_a_token_is_renewed_under_load(encrypted: Encrypted) -> None:
    """First the servers accept both tokens, then the holder switches to the new one, then the old one is removed."""
    shown, known = encrypted.folder / "load.token", encrypted.folder / "tokens"
    old, new = encrypted.folder / "old.token", encrypted.folder / "new.token"

    def renew() -> None:
        write(old, shown.read_text())
        of_others = [line for line in known.read_text().splitlines() if " load " not in line]
        write(new, encrypted.roost("token", "client", "load", "--file", "tokens"))
        encrypted.await_known(new)
        write(shown, new.read_text())
        write(known, "\n".join([*of_others, known.read_text().splitlines()[-1], ""]))
        encrypted.await_known(old, is_known=False)

    await under_load(encrypted, renew, may_resume=True)  # streams that the old token opened end, and resume with the new one


async def test_the_keys_of_gossip_are_renewed_under_load(encrypted: Encrypted) -> None:
    def keys(*words: str) -> str:
        return encrypted.operate("keys", *words)

    def renew() -> None:
        before = set(KEY_ID.findall(keys("list")))
        write(encrypted.folder / "new.key", encrypted.roost("keys", "generate"))
        keys("install", "new.key")
        (new,) = set(KEY_ID.findall(keys("list"))) - before
        keys("use", new)
        (old,) = before
        keys("remove", old)
        listing = keys("list")
        assert (old in listing, listing.count(f"{new} (in use)")) == (False, len(WORKERS)), listing

    await under_load(encrypted, renew)
    members = json.loads(encrypted.operate("members", "--json"))["members"]
    assert {member["node_id"]: member["status"] for member in members} == dict.fromkeys(WORKERS, "alive")
