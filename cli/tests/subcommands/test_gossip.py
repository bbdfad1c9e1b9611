"""The gossip subcommands `members` and `keys`, against a stand-in sidecar."""

import asyncio
import base64
import json
import os
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from client_peers import Roost
from fork_server import start
from grpc_health.v1 import health_pb2
from grpc_health.v1.health import aio as health_aio
from grpc_health.v1.health_pb2_grpc import add_HealthServicer_to_server
from hang_timeout import HANG_TIMEOUT_S
from sidecar_peer import StandInSidecar, served_sidecar
from table_checks import assert_command_whole


@pytest.fixture
async def sidecar() -> AsyncIterator[StandInSidecar]:
    async with served_sidecar() as made:
        yield made


async def test_members_prints_a_table_or_json(roost: Roost, sidecar: StandInSidecar) -> None:
    shown, as_json = await asyncio.gather(
        roost("members", "-c", sidecar.address), roost("members", "--json", env={"ROOST_COORDINATOR": sidecar.address})
    )
    assert (shown.code, as_json.code) == (0, 0)
    assert "worker-1 (self)" in shown.out
    assert "dead" in shown.out
    view = json.loads(as_json.out)
    assert [(member["node_id"], member["status"], member["worker"]) for member in view["members"]] == [
        ("worker-1", "alive", "here"),
        ("worker-2", "dead", "none"),
    ]


async def test_keys_are_changed_on_every_sidecar_that_is_alive(roost: Roost, sidecar: StandInSidecar) -> None:
    key = base64.b64encode(bytes(range(32))).decode()
    installed = await roost("keys", "install", "-", "-c", sidecar.address, "--json", stdin=key.encode())
    assert json.loads(installed.out) == {"results": {"worker-1": "done"}, "failed": []}
    assert sidecar.keys == ["0a0b0c0d", "00010203"]
    listed, used = await asyncio.gather(
        roost("keys", "list", "-c", sidecar.address), roost("keys", "use", "00010203", "--here", "-c", sidecar.address)
    )
    assert "0a0b0c0d (in use), 00010203" in listed.out
    assert "could not be written" in used.out
    removed = await roost("keys", "remove", "0a0b0c0d", "-c", sidecar.address)
    assert (removed.code, sidecar.keys) == (0, ["00010203"])


async def test_a_failure_on_one_sidecar_is_shown_and_is_the_exit_code(roost: Roost, sidecar: StandInSidecar) -> None:
    rejected, bad = await asyncio.gather(
        roost("keys", "use", "ffffffff", "-c", sidecar.address), roost("keys", "install", "-", "-c", sidecar.address, stdin=b"c2hvcnQ=\n")
    )
    assert (rejected.code, "names no key of this sidecar" in rejected.out) == (1, True)
    assert (bad.code, "got 5" in bad.out + bad.err) == (1, True)


async def test_a_generated_key_is_one_that_can_be_installed(roost: Roost) -> None:
    made = await roost("keys", "generate")
    assert len(base64.b64decode(made.out, validate=False)) == 32


@pytest.mark.parametrize("words", [("keys", "generate"), ("token", "client", "ada", "--file", "tokens")], ids=["key", "token"])
def test_a_secret_file_is_readable_only_by_its_owner(words: tuple[str, ...], tmp_path: Path) -> None:
    with (tmp_path / "secret").open("wb") as file:
        (tmp_path / "secret").chmod(0o644)
        assert start("roost.cli", *words, log=file, environment=os.environ, folder=tmp_path).wait(HANG_TIMEOUT_S) == 0
    assert stat.S_IMODE((tmp_path / "secret").stat().st_mode) == 0o600
    assert (tmp_path / "secret").read_text().strip()


@pytest.mark.parametrize(("service", "words"), [("roost.v1.Coordinator", "this is a coordinator"), ("roost.v1.Worker", "this is a worker")])
async def test_a_target_that_is_not_a_sidecar_is_identified(roost: Roost, service: str, words: str) -> None:
    health = health_aio.HealthServicer()
    await health.set(service, health_pb2.HealthCheckResponse.SERVING)
    server = grpc.aio.server()
    add_HealthServicer_to_server(health, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    done = await roost("members", "-c", f"127.0.0.1:{port}")
    await server.stop(None)
    assert done.code != 0
    assert words in done.err
    assert "NOT_SERVED_HERE" in done.err


async def test_the_table_of_key_changes_is_whole_in_a_narrow_terminal(sidecar) -> None:
    key = base64.b64encode(bytes(32))
    await asyncio.to_thread(assert_command_whole, "keys", "install", "-", "-c", sidecar.address, stdin=key)
