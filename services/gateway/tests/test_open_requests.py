"""Open requests end with an error when their token is revoked or the shutdown grace period is over."""

import asyncio
import contextlib
import logging
import ssl

import grpc
import openai
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from client_peers import WorkerScript
from gateways import gateway_for
from structlog.testing import capture_logs

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.gateway.app import gateway
from roost.gateway.settings import GatewaySettings
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.v1 import open_inference_pb2, open_inference_pb2_grpc

HANG_LIMIT_S = 60  # reached only by a request that never ends


async def open_streams(client):
    return [
        await client.chat.completions.create(model="tiny", messages=[{"role": "user", "content": "x"}], stream=True),
        await client.completions.create(model="tiny", prompt="x", stream=True),
        await client.responses.create(model="tiny", input="x", stream=True),
    ]


async def error_code_of(stream):
    with pytest.raises(openai.APIError) as caught:
        async for _ in stream:
            pass
    return caught.value.code


async def start_pending_request(client, worker):
    worker.called.clear()
    pending = asyncio.ensure_future(client.completions.create(model="tiny", prompt="x"))
    await worker.called.wait()
    return pending


@NEEDS_OPENSSL
@pytest.mark.parametrize(("new_role", "code", "status"), [(None, "invalid_api_key", 401), (Role.WORKER, "not_allowed", 403)])
async def test_revoking_a_token_ends_its_requests_and_no_others(cluster, tmp_path, new_role, code, status):
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    make_certificates(tmp_path)
    revoked, kept, tokens = new_token(), new_token(), tmp_path / "tokens"
    kept_line = line_for(kept, Role.CLIENT, "kept") + "\n"
    tokens.write_text(kept_line + line_for(revoked, Role.CLIENT, "revoked"))
    tokens.chmod(0o600)
    files = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key", "tokens": tokens}
    async with openai.DefaultAsyncHttpxClient(verify=ssl.create_default_context(cafile=tmp_path / "authority.pem")) as http:
        async with gateway_for(cluster.scheduler.address, **files) as running:
            url = f"https://127.0.0.1:{running.http_port}/v1"
            client = openai.AsyncOpenAI(base_url=url, api_key=revoked, http_client=http, max_retries=0, timeout=HANG_LIMIT_S)
            streams, others = await open_streams(client), await open_streams(client.with_options(api_key=kept))
            pending = await start_pending_request(client, worker)
            tokens.write_text(kept_line + (line_for(revoked, new_role, "revoked") if new_role else ""))
            assert [await error_code_of(stream) for stream in streams] == [code] * 3
            with pytest.raises(openai.APIStatusError) as caught:
                await pending
            assert caught.value.status_code == status
            await asyncio.wait_for(worker.cancelled.wait(), HANG_LIMIT_S)
        assert [await error_code_of(stream) for stream in others] == ["server_stopping"] * 3


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_shutdown_ends_every_open_request_with_an_error_and_logs_no_error(cluster, caplog, front):
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=1))
    async with contextlib.AsyncExitStack() as clients:
        with capture_logs() as lines:
            async with gateway_for(cluster.scheduler.address, front=front) as running:
                reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
                clients.callback(writer.close)
                writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n{")  # an unfinished upload
                url = f"http://127.0.0.1:{running.http_port}/v1"
                client = await clients.enter_async_context(openai.AsyncOpenAI(base_url=url, api_key="any", max_retries=0))
                streams, pending = await open_streams(client), await start_pending_request(client, worker)
                channel = await clients.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{running.port}"))
                call = inference_pb2_grpc.InferenceStub(channel).StreamComplete(inference_pb2.CompleteRequest(model="tiny", prompt="x"))
                await call.read()
        assert [await error_code_of(stream) for stream in streams] == ["server_stopping"] * 3
        with pytest.raises(openai.APIStatusError) as caught:
            await pending
        assert (caught.value.status_code, caught.value.code) == (503, "server_stopping")
        assert (await reader.read()).startswith(b"HTTP/1.1 503")
        with contextlib.suppress(grpc.aio.AioRpcError):
            while await call.read() is not grpc.aio.EOF:
                pass
        assert await call.code() is grpc.StatusCode.UNAVAILABLE
        assert b"SERVER_STOPPING" in (await call.trailing_metadata())["grpc-status-details-bin"]
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert not [line for line in lines if line["log_level"] == "error"]


async def test_shutdown_drops_a_client_that_stopped_reading_and_logs_no_error(cluster, caplog):
    await cluster.add_worker("a", WorkerScript(tokens=["x" * 60_000] * 400, hangs_after=399))
    body = b'{"model": "tiny", "prompt": "x", "stream": true}'
    async with gateway_for(cluster.scheduler.address) as running:
        reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
        writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        assert b"200" in await reader.readline()
    writer.close()
    errors = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert not [record for record in errors if not record.name.startswith("grpc")]  # the stand-in worker logs its cancelled write


@pytest.mark.parametrize("front", ["native", "grpc"])
async def test_shutdown_drops_a_triton_client_that_stopped_reading_and_logs_no_error(cluster, caplog, front):
    await cluster.add_worker("a", WorkerScript(tokens=["x" * 60_000] * 400, hangs_after=399))
    request = open_inference_pb2.ModelInferRequest(model_name="tiny")
    request.inputs.add(name="text_input", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"x")
    request.inputs.add(name="stream", datatype="BOOL", shape=[1]).contents.bool_contents.append(True)
    async with contextlib.AsyncExitStack() as clients, gateway_for(cluster.scheduler.address, front=front) as running:
        channel = await clients.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{running.port}"))
        call = open_inference_pb2_grpc.GRPCInferenceServiceStub(channel).ModelStreamInfer()
        await call.write(request)
        assert not (await call.read()).error_message
    errors = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert not [error for error in errors if "roost.v1.Worker" not in error]  # the stand-in worker logs its cancelled write


async def test_a_request_may_finish_during_the_grace_period_and_shutdown_then_waits_no_longer(cluster):
    await cluster.add_worker("a")
    settings = GatewaySettings(http_port=0, port=0, metrics_port=0, cluster=cluster.scheduler.address)
    async with contextlib.AsyncExitStack() as stack:
        running = await stack.enter_async_context(gateway(settings, stop_grace_s=3600))
        reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
        writer.write(b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        asyncio.get_running_loop().call_later(0.2, writer.write, b"{}")
    assert (await reader.read()).startswith(b"HTTP/1.1 400")
    writer.close()
