"""Copy saved conversations between workers: fetch one for a request, and hand all to the others before a shutdown."""

import asyncio
import math
import os
import tempfile
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, aclosing, suppress
from typing import Final

import grpc
from zlib_ng import zlib_ng

from roost.cluster.errors import InvalidField, NoCapacity, RoostError, StateGone
from roost.cluster.names import check_model_name
from roost.cluster.prefix import MIN_COPY_S, TOKEN_BYTES
from roost.cluster.reach import NO_INBOUND
from roost.infra.codec.conversations import conversation_from_wire, conversation_to_wire
from roost.infra.errors import from_rpc_error
from roost.infra.peer_network import address_for_worker
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1 import messages_pb2, worker_pb2, worker_pb2_grpc
from roost.worker.byte_chunks import CHUNK_BYTES
from roost.worker.conversations.files import close_later, wait_closed
from roost.worker.conversations.matching import MAX_TEXT_BYTES, Conversation, Owner
from roost.worker.conversations.returns import FIRST_USE, ConversationUse
from roost.worker.conversations.saved import SavedConversation
from roost.worker.conversations.store import UNLOAD_SAVE_S, ConversationStore, copy_limit_s, is_continued, save_limit_s
from roost.worker.core.reporting.copy_rate import CopyRate
from roost.worker.timeouts import cpu_slowdown, scaled_timeout

MESSAGE_TIMEOUT_S: Final = 5.0  # for each part; a request then does its prefill instead
LINGER_S: Final = 1.0  # after a hand-over, schedulers name this worker as a source until its heirs' reports arrive
MAX_HEIRS_TRIED: Final = 3  # for one conversation
MAX_NAME: Final = 4096  # characters of an owner's fields together
Part = worker_pb2.ConversationPart
ListPeers = Callable[[], Awaitable[Mapping[str, messages_pb2.WorkerLoadReport]]]

log = get_logger()


class ConversationTransfer:
    """Copies the conversations of the worker `name` to and from the other live workers, whose reports `list_peers` returns by name.

    `rate` is told how long each copy took, and `on_received` of each conversation that has arrived.
    """

    def __init__(
        self,
        name: str,
        store: ConversationStore,
        list_peers: ListPeers,
        tls: TlsFiles | None,
        rate: CopyRate | None = None,
        on_received: Callable[[SavedConversation], None] = lambda _: None,
    ) -> None:
        self._rate = rate or CopyRate()
        self._on_received = on_received
        self._name = name
        self._store = store
        self._list_peers = list_peers
        self._tls = tls

    async def send(self, request: worker_pb2.ExportConversationRequest, write: Callable[[Part], Awaitable[None]]) -> None:
        """Stream the conversation that a prompt continues, from a slot or a file. Raises StateGone or InvalidField.

        A mere common prefix is not enough, so that nobody can read a conversation by knowing its system prompt.
        """
        wanted = _from_wire(request.wanted)
        for server in list(self._store.servers):
            await server.save_idle(lambda held: is_continued(held, wanted))
        continued = [each for each in self._store if is_continued(each.conversation, wanted)]
        saved = max(continued, key=lambda each: each.conversation.tokens, default=None)
        if saved is None:
            raise StateGone(self._name)
        async with aclosing(self._parts(saved)) as parts:
            async for part in parts:
                await write(part)

    async def _parts(self, saved: SavedConversation) -> AsyncGenerator[Part]:
        """Yield a conversation's messages. Raises StateGone if it has been dropped."""
        checksum = await asyncio.shield(saved.checksum()) if await saved.is_intact() else None
        if checksum is None or saved.file < 0:
            raise StateGone(self._name)
        file = os.dup(saved.file)  # its own descriptor outlives an eviction
        try:
            yield Part(conversation=_to_wire(saved.conversation), size_bytes=saved.size_bytes, checksum=checksum, token_s=saved.token_s)
            for at in range(0, saved.size_bytes, CHUNK_BYTES):
                yield Part(piece=await asyncio.to_thread(os.pread, file, CHUNK_BYTES, at))
        finally:
            close_later(file)

    async def receive(self, parts: AsyncIterator[Part]) -> None:
        """Store a conversation from its messages. Raises NoCapacity, InvalidField or TimeoutError."""
        async with scaled_timeout(UNLOAD_SAVE_S):
            head = await anext(parts, Part())
        await self._store_parts(head, parts)

    async def _store_parts(
        self, head: Part, parts: AsyncIterator[Part], deadline: float = math.inf, use: ConversationUse = FIRST_USE
    ) -> None:
        """Store the conversation that `head` announces. Raises TimeoutError as soon as the rate shows that it would miss `deadline`."""
        check_model_name(head.conversation.model, "conversation.model")
        conversation, store = _from_wire(head.conversation).described(), self._store
        if not head.size_bytes or not 0 <= head.token_s < 1e6:
            raise InvalidField("part", "must start with the conversation and its size")
        saved = store.begin(conversation, head.token_s, head.size_bytes, use) if store.saves(conversation.owner) else None
        if saved is None:
            raise NoCapacity(f"{self._name} has no space for this conversation (--conversation-disk)", 60.0)
        saved.is_copy = True
        file = -1
        try:
            with tempfile.TemporaryFile(dir=store.folder) if saved.path is None else saved.path.open("x+b") as target:
                file = os.dup(target.fileno())
            await wait_closed()
            await self._write_pieces(file, head, parts, deadline)
            store.finish(saved, os.dup(file), head.checksum)
        except TimeoutError:
            raise
        except OSError as error:
            raise NoCapacity(f"{self._name} cannot store this conversation: {error}", 60.0) from error
        finally:
            if file >= 0:
                close_later(file)
            if saved.file < 0:
                store.drop(saved)
        store.on_event("copied")
        self._on_received(saved)

    async def _write_pieces(self, file: int, head: Part, parts: AsyncIterator[Part], deadline: float) -> None:
        began_at = time.monotonic()
        checksum = written = 0
        try:
            while written < head.size_bytes:
                elapsed_s = time.monotonic() - began_at
                if written and elapsed_s > MIN_COPY_S and began_at + elapsed_s * head.size_bytes / written > deadline:
                    raise TimeoutError
                async with scaled_timeout(MESSAGE_TIMEOUT_S):
                    piece = (await anext(parts, Part())).piece
                if not piece:
                    break
                # A cancellation does not stop a thread, so it gets its own descriptor. It must run in any case, to close that.
                appended = asyncio.get_running_loop().run_in_executor(None, _append, os.dup(file), piece, checksum)
                checksum = await asyncio.shield(appended)
                written += len(piece)
        finally:
            now = time.monotonic()
            self._rate.record(written, now - began_at, now, was_given_up=written < head.size_bytes)
        if written != head.size_bytes or checksum != head.checksum:
            raise InvalidField("part", "the KV cache is truncated or corrupt")

    async def fetch(self, peer: str, wanted: Conversation, token_s: float, token_bytes: int = 0, use: ConversationUse = FIRST_USE) -> None:
        """Copy the conversation that a request continues from another worker, unless that takes longer than the prefill would.

        `token_s` is the prefill time here, or 0.0 to go by the other worker's. A failure is only logged: the request does its prefill.
        """
        began_at, guessed_tokens = time.monotonic(), len(wanted.text) // TOKEN_BYTES - wanted.tokens
        save_s = save_limit_s(len(wanted.text) // TOKEN_BYTES * token_bytes)  # the peer may have to save it first
        try:
            async with AsyncExitStack() as held:
                async with scaled_timeout(min(save_s, copy_limit_s(guessed_tokens, token_s))):
                    report = (await self._list_peers()).get(peer)  # only a scheduler's word makes this worker dial
                    if report is None or report.reach in NO_INBOUND:
                        return
                    stub = worker_pb2_grpc.WorkerStub(await held.enter_async_context(self._dial(report)))
                    call = stub.ExportConversation(worker_pb2.ExportConversationRequest(wanted=_to_wire(wanted)))
                    held.callback(call.cancel)
                    parts = await held.enter_async_context(aclosing(response.part async for response in call))
                    head = await anext(parts, Part())
                limit_s = copy_limit_s(head.conversation.tokens - wanted.tokens, token_s or head.token_s)
                async with scaled_timeout(max(0.0, began_at + limit_s - time.monotonic())):
                    await self._store_parts(head, parts, began_at + limit_s * cpu_slowdown(), use)
        except (grpc.aio.AioRpcError, RoostError, TimeoutError) as error:
            log.info("conversation_not_copied", worker=peer, model=wanted.owner.model, why=_describe(error))

    async def hand_over(self) -> None:
        """Divide the conversations among the other workers, most recently used first.

        A failure is only logged: it costs that conversation's prefill.
        """
        if not (self._store.budget_bytes and (self._store.servers or self._store.size_bytes)):
            return
        sent_bytes: Counter[str] = Counter()
        try:
            peers = {
                name: report
                for name, report in (await self._list_peers()).items()
                if not report.draining and report.reach not in NO_INBOUND
            }
            if not peers:
                return
            for server in list(self._store.servers):
                await server.save_idle()
            for saved in self._store:
                if not saved.use.is_background:  # an heir could not tell it from the conversations that it must keep
                    await self._hand_over_one(saved, peers, sent_bytes)
        except Exception:  # the worker must still stop in order
            log.exception("conversations_not_handed_over")
        if sent_bytes:
            await asyncio.sleep(LINGER_S)

    async def _hand_over_one(
        self, saved: SavedConversation, peers: dict[str, messages_pb2.WorkerLoadReport], sent_bytes: Counter[str]
    ) -> None:
        """Send a conversation to the best of `peers` that takes it, if that is quicker than its prefill. Drop unreachable peers."""
        model = saved.conversation.owner.model
        bytes_per_s = self._rate.bytes_per_s(time.monotonic()) or math.inf
        prefill_s = saved.conversation.tokens * saved.token_s
        if prefill_s and saved.size_bytes / bytes_per_s > max(MIN_COPY_S, prefill_s):
            return

        def rank(name: str) -> tuple[bool, bool, bool, int]:
            peer = peers[name]
            return not peer.reports_conversations, model not in peer.loaded_models, model not in models_served_by(peer), sent_bytes[name]

        for name in sorted(peers, key=rank)[:MAX_HEIRS_TRIED]:
            began_at = time.monotonic()
            try:
                await self._push(saved, peers[name])
            except StateGone:
                return
            except (grpc.aio.AioRpcError, TimeoutError) as error:
                log.info("conversations_not_handed_over", worker=name, why=_describe(error))
                if isinstance(error, TimeoutError) or error.code() is grpc.StatusCode.UNAVAILABLE:  # any other may take the next one
                    del peers[name]
            else:
                now = time.monotonic()
                self._rate.record(saved.size_bytes, now - began_at, now)
                sent_bytes[name] += saved.size_bytes
                return

    async def _push(self, saved: SavedConversation, peer: messages_pb2.WorkerLoadReport) -> None:
        """Send one conversation. This task writes each part itself: given a generator, gRPC may still read it after the call has ended."""
        async with self._dial(peer) as channel, aclosing(self._parts(saved)) as parts:
            call = worker_pb2_grpc.WorkerStub(channel).ImportConversation()
            # A write fails once the peer has ended the call. The call's own result then says why.
            with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
                async for part in parts:
                    async with scaled_timeout(MESSAGE_TIMEOUT_S):
                        await call.write(worker_pb2.ImportConversationRequest(part=part))
                await call.done_writing()
            async with scaled_timeout(UNLOAD_SAVE_S):
                await call

    def _dial(self, report: messages_pb2.WorkerLoadReport) -> grpc.aio.Channel:
        return open_channel(address_for_worker(report), tls=self._tls, has_retries=False, is_bulk=True)


def models_served_by(report: messages_pb2.WorkerLoadReport) -> set[str]:
    """Return the models and adapters that another worker has loaded, has run before or has the files of, unless they fail there."""
    names = set(report.loaded_models)
    names.update(each.name for each in report.timings if each.service_time_s or each.load_time_s)
    names.update(each.name for each in report.storage.models)
    return names - {each.name for each in report.failing}


def _append(descriptor: int, piece: bytes, checksum: int) -> int:
    """Write a piece, close the file, and return the new CRC-32. Blocking."""
    with os.fdopen(descriptor, "ab") as file:
        file.write(piece)
    return zlib_ng.crc32(piece, checksum)


def _describe(error: Exception) -> str:
    return str(from_rpc_error(error) if isinstance(error, grpc.aio.AioRpcError) else error) or "it is slower than the prefill"


def _to_wire(conversation: Conversation) -> worker_pb2.Conversation:
    return worker_pb2.Conversation(
        **conversation.owner._asdict(),
        text=conversation.text,
        prompt_tokens=conversation.prompt_tokens,
        tokens=conversation.tokens,
        is_prefix=conversation.is_prefix,
        description=None if conversation.turn is None else conversation_to_wire(conversation.turn),
    )


def _from_wire(wire: worker_pb2.Conversation) -> Conversation:
    owner = Owner(wire.model, wire.fingerprint, wire.tenant)
    if not 0 < len(wire.text) <= MAX_TEXT_BYTES or sum(map(len, owner)) > MAX_NAME:
        raise InvalidField("conversation", f"must have a text of 1-{MAX_TEXT_BYTES} bytes, and names of at most {MAX_NAME} characters")
    turn = conversation_from_wire(wire.description) if wire.HasField("description") else None
    return Conversation(owner, wire.text, wire.prompt_tokens, wire.tokens, wire.is_prefix, turn)
