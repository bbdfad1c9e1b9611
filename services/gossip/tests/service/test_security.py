"""Wrong keys, foreign clusters and hostile bytes against real sidecars are dropped and counted, with no other effect."""

import asyncio
import base64
import contextlib
import random
import secrets
import socket
import stat
import urllib.request
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest
from grpc import aio
from hang_timeout import HANG_TIMEOUT_S

from roost.gossip.exchanges import MAX_SERVED
from roost.gossip.keys import read_key_file
from roost.gossip.settings import GossipSettings
from roost.infra.process.startup import CannotStart
from roost.infra.settings import BadSettings, parse_settings
from roost.v1 import gossip_pb2

from .sidecars import Member, running


def key_file(folder: Path, *keys: bytes, name: str = "key") -> Path:
    path = folder / name
    path.write_text("# the keys of a test\n" + "".join(f"{base64.b64encode(key).decode()}\n" for key in keys))
    path.chmod(0o600)
    return path


async def until(holds: Callable[[], bool]) -> None:
    """Poll for a condition that no stream reports, such as a counter."""
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_sidecars_with_the_same_key_form_a_cluster(tmp_path: Path) -> None:
    path = key_file(tmp_path, secrets.token_bytes(32))
    async with running("worker-1", key_file=path) as one, running("worker-2", one, key_file=path) as two:
        await one.await_members(worker_2="alive")  # may take a retry: packets from a process's first second are rejected
        async with two.worker():
            await one.await_live("worker-2")


async def test_by_default_only_the_sidecars_of_one_account_form_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running("worker-1", insecure=False) as one, running("worker-2", one, insecure=False):
        await one.await_members(worker_2="alive")
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        async with running("theirs", one, insecure=False):
            await until(lambda: one.count("rejected_wrong_key") > 0)
            assert "theirs" not in await one.members()


async def test_another_key_is_dropped_and_counted(tmp_path: Path) -> None:
    mine, theirs = (key_file(tmp_path, secrets.token_bytes(32), name=name) for name in ("mine", "theirs"))
    async with running("worker-1", key_file=mine) as one, running("worker-2", one, key_file=theirs) as two:
        await until(lambda: one.count("rejected_wrong_key") > 0)
        assert (await one.members(), await two.members()) == ({"worker-1": "alive"}, {"worker-2": "alive"})
        assert 'roost_gossip_drops_total{reason="wrong_key"}' in await metrics(one)


async def test_a_plain_cluster_of_another_name_is_dropped_and_counted() -> None:
    async with running("worker-1", cluster="red") as one, running("worker-2", one, cluster="blue"):
        await until(lambda: one.count("rejected_wrong_cluster") > 0)
        assert await one.members() == {"worker-1": "alive"}


async def test_keys_are_rotated_without_losing_any_member(tmp_path: Path) -> None:
    old, new = secrets.token_bytes(32), secrets.token_bytes(32)
    paths = [key_file(tmp_path, old, name=name) for name in ("one", "two")]
    async with running("worker-1", key_file=paths[0]) as one, running("worker-2", one, key_file=paths[1]) as two:
        await one.await_members(worker_2="alive")
        for member in (one, two):
            installed = await member.gossip.InstallKey(gossip_pb2.InstallKeyRequest(key=new), timeout=HANG_TIMEOUT_S)
            assert installed.saved
        for member in (one, two):
            await member.gossip.UseKey(gossip_pb2.UseKeyRequest(key_id=installed.key_id), timeout=HANG_TIMEOUT_S)
        [old_id] = [key.key_id for key in (await keys(one)).keys if not key.in_use]
        for member in (one, two):
            await member.gossip.RemoveKey(gossip_pb2.RemoveKeyRequest(key_id=old_id), timeout=HANG_TIMEOUT_S)
        async with two.worker():
            await one.await_live("worker-2")
        assert [(key.key_id, key.in_use) for key in (await keys(one)).keys] == [(installed.key_id, True)]
        assert (one.count("rejected_wrong_key"), two.count("rejected_wrong_key")) == (0, 0)
    assert [read_key_file(path) for path in paths] == [(new,), (new,)]


async def keys(member: Member) -> gossip_pb2.ListKeysResponse:
    return await member.gossip.ListKeys(gossip_pb2.ListKeysRequest(), timeout=HANG_TIMEOUT_S)


async def test_a_key_in_use_stays_and_bad_ones_are_rejected(tmp_path: Path) -> None:
    async with running("worker-1", key_file=key_file(tmp_path, secrets.token_bytes(32))) as one, running("worker-2") as plain:
        in_use = (await keys(one)).keys[0].key_id
        for member, call in (
            (one, one.gossip.RemoveKey(gossip_pb2.RemoveKeyRequest(key_id=in_use), timeout=HANG_TIMEOUT_S)),
            (one, one.gossip.UseKey(gossip_pb2.UseKeyRequest(key_id="00000000"), timeout=HANG_TIMEOUT_S)),
            (one, one.gossip.InstallKey(gossip_pb2.InstallKeyRequest(key=b"short"), timeout=HANG_TIMEOUT_S)),
            (plain, plain.gossip.InstallKey(gossip_pb2.InstallKeyRequest(key=bytes(32)), timeout=HANG_TIMEOUT_S)),
        ):
            with pytest.raises(aio.AioRpcError) as rejected:
                await call
            assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT, member.node_id
        assert not (await keys(plain)).keys


@pytest.mark.parametrize(("text", "problem"), [("", "has 0 keys"), ("not base64!\n", "line 1"), ("AAAA\n", r"line 1.*\b3\b")])
def test_a_bad_key_file_names_the_line_and_not_the_key(tmp_path: Path, text: str, problem: str) -> None:
    (tmp_path / "key").write_text(text)
    (tmp_path / "key").chmod(0o600)
    with pytest.raises(CannotStart, match=problem) as rejected:
        read_key_file(tmp_path / "key")
    assert "AAAA" not in str(rejected.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_key_file_is_read_as_editors_write_it(tmp_path: Path, encoding: str) -> None:
    path, key = tmp_path / "key", secrets.token_bytes(32)
    path.write_text(f"# größer\r\n{base64.b64encode(key).decode()}\r\n", encoding)
    path.chmod(0o600)
    assert read_key_file(path) == (key,)


def test_keys_that_others_can_read_are_rejected(tmp_path: Path) -> None:
    path = key_file(tmp_path, secrets.token_bytes(32))
    path.chmod(0o644)
    with pytest.raises(CannotStart, match=f"key_file .*chmod o= {path}"):
        read_key_file(path)


async def test_hostile_bytes_are_counted_and_get_no_response() -> None:
    rng = random.Random(3)
    async with running("worker-1") as one, running("worker-2", one) as two, two.worker():
        await one.await_live("worker-2")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            stranger.setblocking(False)
            for size in (0, 1, 3, 17, 200, 1_400, 1_401, 9_000):
                for _ in range(25):
                    stranger.sendto(rng.randbytes(size), ("127.0.0.1", one.running.port))
            await until(lambda: one.count("rejected_oversized") >= 50 and rejected(one) >= 180)
            with pytest.raises(BlockingIOError):
                stranger.recv(1)
        assert (await one.members())["worker-2"] == "alive"
        await one.await_live("worker-2")


def rejected(member: Member) -> int:
    return sum(count for name, count in member.running.driver.node.counters.all.items() if name.startswith("rejected_"))


async def test_hostile_streams_are_bounded_in_bytes_in_number_and_in_time() -> None:
    async with running("worker-1") as one, contextlib.AsyncExitStack() as stack:

        async def send(data: bytes) -> asyncio.StreamReader:
            reader, writer = await asyncio.open_connection("127.0.0.1", one.running.port)
            stack.callback(writer.close)
            writer.write(data)
            return reader

        for data in ((2**31).to_bytes(4), (5).to_bytes(4) + b"hello", b"GET / HTTP/1.1\r\n\r\n"):
            async with asyncio.timeout(HANG_TIMEOUT_S):
                assert await (await send(data)).read() == b""
        assert one.count("rejected_oversized") == 2
        for _ in range(MAX_SERVED + 5):
            await send(b"")
        await until(lambda: one.count("streams_crowded") >= 5)
        async with running("worker-2", one) as two:
            await two.await_members(worker_1="alive")  # as soon as the silent streams have run out of time
        assert one.count("streams_broken") >= MAX_SERVED


async def metrics(member: Member) -> str:
    """The exposition."""
    url = f"http://127.0.0.1:{member.running.metrics_port}/metrics"

    def read() -> str:
        with urllib.request.urlopen(url, timeout=HANG_TIMEOUT_S) as answer:
            return str(answer.read().decode())

    return await asyncio.to_thread(read)


@pytest.mark.parametrize("mode", [0o600, 0o640])
async def test_a_rewritten_key_file_keeps_its_mode_and_its_link(tmp_path: Path, mode: int) -> None:
    real, link = key_file(tmp_path, secrets.token_bytes(32), name="real"), tmp_path / "link"
    real.chmod(mode)
    link.symlink_to(real)
    async with running("worker-1", key_file=link) as one:
        await one.gossip.InstallKey(gossip_pb2.InstallKeyRequest(key=secrets.token_bytes(32)), timeout=HANG_TIMEOUT_S)
    assert len(read_key_file(real)) == 2
    assert link.is_symlink()
    assert stat.S_IMODE(real.stat().st_mode) == mode


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.1", "gpu-1"])
def test_a_sidecar_without_keys_listens_on_a_public_address_only_if_allowed(host: str, tmp_path: Path) -> None:
    with pytest.raises(BadSettings, match=r"key_file .* --insecure"):
        parse_settings(GossipSettings, {"host": host})
    assert parse_settings(GossipSettings, {"host": host, "insecure": True}).host == host
    assert parse_settings(GossipSettings, {"host": host, "key_file": tmp_path / "key"}).host == host


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1", "localhost"])
def test_a_loopback_only_sidecar_needs_no_keys(host: str) -> None:
    assert parse_settings(GossipSettings, {"host": host}).key_file is None
