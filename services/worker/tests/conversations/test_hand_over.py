"""A stopping worker divides its conversations among the others, over real gRPC. No failure of theirs reaches it."""

import asyncio
import os
import random
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import CollectorRegistry
from unique_ports import free_port

from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.v1 import messages_pb2, worker_pb2_grpc
from roost.worker.conversations import files, store, transfer
from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.core.reporting.copy_rate import CopyRate
from roost.worker.rpc.servicer import WorkerServicer

SIZE = 9_000_000
FULL, GONE, FREE = 0, None, 10**9


class Heir(worker_pb2_grpc.WorkerServicer):
    ImportConversation = WorkerServicer.ImportConversation

    def __init__(self, saved):
        self._conversations = transfer.ConversationTransfer("heir", saved, AsyncMock(), None)

    def add_to(self, server):
        worker_pb2_grpc.add_WorkerServicer_to_server(self, server)


@pytest.mark.parametrize("front", ["native", "grpc"])
@pytest.mark.parametrize(
    ("budgets", "bytes_per_s", "received"),
    [((FREE, FREE), 0, [2, 2]), ((GONE, FULL, FREE), 0, [0, 0, 4]), ((FULL, GONE), 0, [0, 0]), ((FREE,), 100, [0])],
    ids=["divided", "past those that fail", "to nobody", "slower than a prefill"],
)
async def test_conversations_are_handed_over(tmp_path, monkeypatch, front, budgets, bytes_per_s, received):
    monkeypatch.setattr(store, "FREE_BYTES", -(10**15))
    monkeypatch.setattr(transfer, "LINGER_S", 0)
    early, finish = [], store.ConversationStore.finish

    def check_and_finish(self, saved, *arguments):
        early.extend(each for each in self.inventory() if each.turn is saved.conversation.turn)
        finish(self, saved, *arguments)

    async with AsyncExitStack() as stack:
        own, *heirs = (store.ConversationStore(tmp_path, budget or 0, Mock(), AsyncMock(), Mock(), tuple) for budget in (FREE, *budgets))
        for each in (own, *heirs):
            stack.callback(each.close)
        for number, length in enumerate([24_000] * 4 + [0]):  # every heir rejects the newest, which has no text
            conversation = Conversation(Owner("m", "f", ""), random.Random(number).randbytes(length), 6000, 6000)
            with tempfile.TemporaryFile(dir=tmp_path) as file:
                file.truncate(SIZE)
                own.finish(own.begin(conversation, 1.0, SIZE), os.dup(file.fileno()))
        peers = {}
        for heir, budget in zip(heirs, budgets, strict=True):
            port = free_port()
            peers[f"w{port}"] = messages_pb2.WorkerLoadReport(address=f"127.0.0.1:{port}")
            if budget is not GONE:
                services = [ServiceBinding("roost.v1.Worker", Heir(heir).add_to)]
                metrics = ServiceMetrics("worker", CollectorRegistry()).grpc
                await stack.enter_async_context(rpc_server(host="127.0.0.1", port=port, services=services, metrics=metrics, front=front))
        rate = CopyRate()
        rate.record(bytes_per_s, 1.0, time.monotonic(), was_given_up=True)
        monkeypatch.setattr(store.ConversationStore, "finish", check_and_finish)
        await transfer.ConversationTransfer("w", own, AsyncMock(return_value=peers), None, rate).hand_over()
        assert not early  # a copy is reported only once it has arrived
        assert [len(heir.inventory()) for heir in heirs] == received
        assert (rate.bytes_per_s(time.monotonic()) > bytes_per_s) is any(received)


def open_files_in(folder):
    """Unlike psutil's list, this includes files without a name."""
    return [link for link in Path("/proc/self/fd").glob("*") if link.resolve().is_relative_to(folder)]


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="lists the open files in /proc")
async def test_a_copy_that_is_cancelled_while_all_threads_are_busy_leaves_no_file_open(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "FREE_BYTES", -(10**15))
    loop, is_free = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))

    async def parts():
        conversation = Conversation(Owner("m", "f", ""), b"word" * 6000, 6000, 6000)
        yield transfer.Part(conversation=transfer._to_wire(conversation), size_bytes=SIZE)
        loop.run_in_executor(None, is_free.wait)
        loop.call_soon(copying.cancel)
        yield transfer.Part(piece=b"x")

    with closing(store.ConversationStore(tmp_path, FREE, Mock(), AsyncMock(), Mock(), tuple)) as saved:
        copying = asyncio.create_task(transfer.ConversationTransfer("heir", saved, AsyncMock(), None).receive(parts()))
        await asyncio.wait({copying})
        is_free.set()
        await asyncio.to_thread(int)
    await files.wait_closed()
    assert copying.cancelled()
    assert not open_files_in(tmp_path)
