"""A token that leaves the tokens file stops working: for new calls, whatever state the file is in, and on open streams."""

import asyncio
import os
from dataclasses import replace

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates
from hang_timeout import HANG_TIMEOUT_S
from prometheus_client import CollectorRegistry

from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import KnownTokens, line_for, new_token
from roost.infra.config_reload import RELOAD_INTERVAL_S
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles

KEPT, REVOKED, ADDED = new_token(), new_token(), new_token()
KEPT_LINE, REVOKED_LINE, ADDED_LINE = (line_for(token, Role.OPERATOR, "ada") for token in (KEPT, REVOKED, ADDED))


@pytest.fixture
def tokens_file(tmp_path):
    path = tmp_path / "tokens"
    path.write_text(f"{KEPT_LINE}\n{REVOKED_LINE}\n")
    path.chmod(0o600)
    return path


def replace_with_folder(path):
    path.unlink()
    path.mkdir()


def make_writable_by_others(path):
    path.write_text(f"{KEPT_LINE}\n{ADDED_LINE}\n")
    path.chmod(0o666)


def swap_keeping_size_and_time(path):
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # the file system's clock is coarse
        path.write_text(f"{KEPT_LINE}\n{ADDED_LINE}\n")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    ("edit", "valid"),
    [
        (lambda path: path.write_text(f"nonsense\n{KEPT_LINE}\nking a {'0' * 64}\n{ADDED_LINE}\n"), {KEPT, ADDED}),
        (lambda path: path.write_bytes(b"# caf\xe9\n" + KEPT_LINE.encode()), {KEPT}),
        (lambda path: path.write_bytes(f"{KEPT_LINE}\n".encode("utf-16") + b"x"), {KEPT}),
        (lambda path: path.write_text(""), set()),
        (lambda path: path.unlink(), set()),
        (replace_with_folder, set()),
        (make_writable_by_others, {KEPT}),
        (swap_keeping_size_and_time, {KEPT, ADDED}),
    ],
    ids=["bad lines", "latin-1", "cut utf-16", "emptied", "deleted", "folder", "writable by others", "same size and time"],
)
def test_only_tokens_that_the_file_lists_now_are_valid(tokens_file, edit, valid):
    now = 0.0
    tokens = KnownTokens(tokens_file, clock=lambda: now)
    assert tokens.caller(f"Bearer {REVOKED}")
    edit(tokens_file)
    now += RELOAD_INTERVAL_S
    assert {token for token in (KEPT, REVOKED, ADDED) if tokens.caller(f"Bearer {token}")} == valid


@NEEDS_OPENSSL
@pytest.mark.parametrize("replacement", ["", line_for(REVOKED, Role.CLIENT, "ada")], ids=["removed", "demoted"])
async def test_open_streams_of_a_revoked_token_end_and_others_continue(tmp_path, tokens_file, front, replacement, monkeypatch):
    monkeypatch.setattr("roost.infra.auth.tokens.GRACE_S", 0.1)
    monkeypatch.setattr("roost.infra.auth.tokens.CHECK_EVERY_S", 0.05)
    monkeypatch.setattr("roost.infra.config_reload.RELOAD_INTERVAL_S", 0.1)
    make_certificates(tmp_path)
    handlers_ended = asyncio.Semaphore(0)

    async def echo(requests, _):
        try:
            async for request in requests:
                yield request
        finally:
            handlers_ended.release()

    async def watch(request, _):
        try:
            yield request
            await asyncio.Event().wait()
        finally:
            handlers_ended.release()

    handlers = {
        "ScheduleStream": grpc.stream_stream_rpc_method_handler(echo),
        "WatchClusterState": grpc.unary_stream_rpc_method_handler(watch),
    }
    name = "roost.v1.Scheduler"
    binding = ServiceBinding(name, lambda server: server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, handlers)]))
    options = {"tls": replace(files_of(tmp_path, "server"), authority=None), "access": AccessConfig(tokens=tokens_file), "front": front}
    async with (
        rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=GrpcMetrics(CollectorRegistry()), **options) as server,
        open_channel(f"localhost:{server.port}", tls=TlsFiles(authority=tmp_path / "authority.pem")) as channel,
        asyncio.timeout(HANG_TIMEOUT_S),
    ):
        kept, revoked = (
            channel.stream_stream(f"/{name}/ScheduleStream")(metadata=[("authorization", f"Bearer {token}")]) for token in (KEPT, REVOKED)
        )
        watching = channel.unary_stream(f"/{name}/WatchClusterState")(b"1", metadata=[("authorization", f"bearer  {REVOKED}")])
        for call in (kept, revoked):
            await call.write(b"1")
        assert [await call.read() for call in (kept, revoked, watching)] == [b"1"] * 3

        tokens_file.write_text(f"{KEPT_LINE}\n{replacement}\n")
        for call in (revoked, watching):
            assert await call.code() is grpc.StatusCode.UNAUTHENTICATED
            await handlers_ended.acquire()
        await kept.write(b"2")
        assert await kept.read() == b"2"
        kept.cancel()
