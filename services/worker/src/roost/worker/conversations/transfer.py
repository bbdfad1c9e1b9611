"""Copy saved conversations between workers: fetch one for a request, and hand all to an heir before a shutdown."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from typing import BinaryIO, Final

import grpc
from zlib_ng import zlib_ng

from roost.cluster.errors import InvalidField, NoCapacity, RoostError, StateGone
from roost.cluster.models.tiers import PEER_BYTES_PER_S
from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.placement.plans.background import owner_of
from roost.service.errors import from_rpc_error
from roost.service.peer_network import address_for_worker
from roost.service.rpc.channels import open_channel
from roost.service.telemetry.logs import get_logger
from roost.service.tls import TlsFiles
from roost.v1 import state_pb2, worker_pb2, worker_pb2_grpc
from roost.worker.byte_chunks import CHUNK_BYTES
from roost.worker.conversations.files import close_later, wait_closed
from roost.worker.conversations.matching import MAX_TEXT_BYTES, Conversation, Owner
from roost.worker.conversations.store import UNLOAD_SAVE_S, ConversationStore, SavedConversation, copy_limit_s, save_limit_s
from roost.worker.timeouts import scaled_timeout

MESSAGE_TIMEOUT_S: Final = 5.0  # for each part; a request then does its prefill instead
MAX_NAME: Final = 4096  # characters of an owner's fields together
Part = worker_pb2.ConversationPart
ListPeers = Callable[[], Awaitable[Mapping[str, state_pb2.WorkerLoadReport]]]

log = get_logger()


class ConversationTransfer:
    """Copies the conversations of the worker `name` to and from the other live workers, whose reports `list_peers` returns by name."""

    def __init__(self, name: str, store: ConversationStore, list_peers: ListPeers, tls: TlsFiles | None) -> None:
        self._name = name
        self._store = store
        self._list_peers = list_peers
        self._tls = tls

    async def send(self, request: worker_pb2.ExportConversationRequest, write: Callable[[Part], Awaitable[None]]) -> None:
        """Stream the conversation that a prompt continues, from a slot or a file. Raises StateGone or InvalidField.

        A mere common prefix is not enough, so that nobody can read a conversation by knowing its system prompt.
        """
        wanted = _from_wire(request.wanted)

        def is_continued(held: Conversation) -> bool:
            shared = held.shared_tokens(wanted.owner, wanted.text)
            return held.tokens - MIN_SAVED_TOKENS < shared >= wanted.tokens + MIN_SAVED_TOKENS

        for server in list(self._store.servers):
            await server.save_idle(is_continued)
        continued = [each for each in self._store if is_continued(each.conversation)]
        saved = max(continued, key=lambda each: each.conversation.tokens, default=None)
        if saved is None:
            raise StateGone(self._name)
        async with aclosing(self._parts(saved)) as parts:
            async for part in parts:
                await write(part)

    async def _parts(self, saved: SavedConversation) -> AsyncGenerator[Part, None]:
        """Yield a conversation's messages. Raises StateGone if it has been dropped."""
        checksum = await asyncio.shield(saved.checksum)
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

    async def _store_parts(self, head: Part, parts: AsyncIterator[Part]) -> None:
        conversation, store = _from_wire(head.conversation), self._store
        if not head.size_bytes or not 0 <= head.token_s < 1e6:
            raise InvalidField("part", "must start with the conversation and its size")
        if not (store.saves(conversation.owner) and store.has_space(head.size_bytes)):
            raise NoCapacity(f"{self._name} has no space for this conversation (--conversation-disk)", 60.0)
        saved, checksum, left, file = store.begin(conversation, head.token_s, head.size_bytes), 0, head.size_bytes, -1
        try:
            with tempfile.TemporaryFile(dir=store.folder) if saved.path is None else saved.path.open("x+b") as target:
                file = os.dup(target.fileno())
            await wait_closed()
            while left > 0:
                async with scaled_timeout(MESSAGE_TIMEOUT_S):
                    piece = (await anext(parts, Part())).piece
                if not piece:
                    break
                # The thread gets its own descriptor, because a cancellation does not stop it.
                checksum, left = await asyncio.to_thread(_append, os.fdopen(os.dup(file), "ab"), piece, checksum), left - len(piece)
            if left or checksum != head.checksum:
                raise InvalidField("part", "the KV cache is truncated or corrupt")
            store.finish(saved, os.dup(file))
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

    async def fetch(self, peer: str, wanted: Conversation, token_s: float, token_bytes: int = 0) -> None:
        """Copy the conversation that a request continues from another worker, unless that takes longer than the prefill would.

        `token_s` is the prefill time here, or 0.0 to go by the other worker's. A failure is only logged: the request does its prefill.
        """
        began_at, guessed_tokens = time.monotonic(), len(wanted.text) // TOKEN_BYTES - wanted.tokens
        save_s = save_limit_s(len(wanted.text) // TOKEN_BYTES * token_bytes)  # the peer may have to save it first
        try:
            async with AsyncExitStack() as held:
                async with scaled_timeout(min(save_s, copy_limit_s(guessed_tokens, token_s))):
                    if (report := (await self._list_peers()).get(peer)) is None:  # only a scheduler's word makes this worker dial
                        return
                    stub = worker_pb2_grpc.WorkerStub(await held.enter_async_context(self._dial(report)))
                    call = stub.ExportConversation(worker_pb2.ExportConversationRequest(wanted=_to_wire(wanted)))
                    held.callback(call.cancel)
                    parts = await held.enter_async_context(aclosing(response.part async for response in call))
                    head = await anext(parts, Part())
                limit_s = copy_limit_s(head.conversation.tokens - wanted.tokens, token_s or head.token_s)
                async with scaled_timeout(max(0.0, began_at + limit_s - time.monotonic())):
                    await self._store_parts(head, parts)
        except (grpc.aio.AioRpcError, RoostError, TimeoutError) as error:
            log.info("conversation_not_copied", worker=peer, model=wanted.owner.model, why=_describe(error))

    async def hand_over(self) -> None:
        """Send the conversations that are quicker to copy than to recompute to this worker's heir, most recently used first.

        Schedulers work out the same heir from the names of the live workers.
        """
        if not (self._store.budget_bytes and (self._store.servers or self._store.size_bytes)):
            return
        peers = {name: report for name, report in (await self._list_peers()).items() if not report.draining}
        if not (heir := owner_of(self._name, peers)):
            return
        for server in list(self._store.servers):
            await server.save_idle()
        async with self._dial(peers[heir]) as channel:
            for saved in self._store:
                if saved.token_s and saved.size_bytes / PEER_BYTES_PER_S > saved.conversation.tokens * saved.token_s:
                    continue
                if await asyncio.shield(saved.checksum) is None or saved.file < 0:
                    continue
                try:
                    async with aclosing(self._parts(saved)) as parts:
                        requests = (worker_pb2.ImportConversationRequest(part=part) async for part in parts)
                        await worker_pb2_grpc.WorkerStub(channel).ImportConversation(requests)
                except grpc.aio.AioRpcError as error:
                    log.info("conversations_not_handed_over", worker=heir, why=_describe(error))
                    return

    def _dial(self, report: state_pb2.WorkerLoadReport) -> grpc.aio.Channel:
        return open_channel(address_for_worker(report), tls=self._tls, has_retries=False)


def _append(file: BinaryIO, piece: bytes, checksum: int) -> int:
    """Write a piece, close the file, and return the new CRC-32. Blocking."""
    with file:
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
    )


def _from_wire(wire: worker_pb2.Conversation) -> Conversation:
    owner = Owner(wire.model, wire.fingerprint, wire.tenant)
    if not 0 < len(wire.text) <= MAX_TEXT_BYTES or sum(map(len, owner)) > MAX_NAME:
        raise InvalidField("conversation", f"must have a text of 1-{MAX_TEXT_BYTES} bytes, and names of at most {MAX_NAME} characters")
    return Conversation(owner, wire.text, wire.prompt_tokens, wire.tokens, wire.is_prefix)
