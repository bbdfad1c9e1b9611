"""Find a stored response at whichever gateway holds it.

1. Look in this gateway's store.
2. Send the missing ids, with the caller's owner, to all other gateways. An id is only ever a key in that owner's table.
3. Read from the holder the blocks that this gateway lacks. After an earlier turn here, those are only the conversation's end.

A response has one holder, so a deletion is final. A gateway that stops hands its responses to the others.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from roost.gateway.http.errors import ApiError
from roost.gateway.peers.links import HubLinks
from roost.gateway.peers.response_store import BLOCK_BYTES, BODY, DIGEST_BYTES, Blocks, ResponseDigests, ResponseStore, cut, digest_of
from roost.infra.telemetry.logs import get_logger
from roost.v1.gateway_hub_pb2 import PeerQuery, PeerReply, StoredLookup, StoredManifest

MAX_ID_LENGTH: Final = 1024  # longer ids are not sent to other gateways
IDS_PER_CALL: Final = 128
BLOCKS_PER_CALL: Final = 64  # 512 KiB
MAX_TRANSFERS: Final = 16  # at once, so that their blocks fit a hub's outbox
MAX_MANIFEST_BYTES: Final = 1 << 20  # a hub takes messages of 2 MiB
MAX_RECENT_DELETIONS: Final = 256
HAND_OVER_S: Final = 30.0
RETRY_S: Final = 1.0

Reserve = Callable[[int], None]  # takes the bytes that are about to be read, and may raise
Locations = dict[str, tuple[str, bytes]]  # by id: the gateway that holds it (empty for this one), and its digests


class HolderUnreachable(ApiError):
    """A gateway that may hold the response does not reply."""

    def __init__(self) -> None:
        message = "a gateway that may hold the stored response cannot be reached; retry, or send the whole conversation as input"
        super().__init__(503, "server_error", "response_unavailable", message, retry_s=RETRY_S)


class SharedResponses:
    """The stored responses of all gateways. A lookup waits up to `patience_s` for a lost hub, then raises HolderUnreachable."""

    def __init__(self, local: ResponseStore, links: HubLinks, patience_s: float) -> None:
        self.local = local
        self._links = links
        self._patience_s = patience_s
        self._transfers = asyncio.Semaphore(MAX_TRANSFERS)
        self._is_handing_over = False
        self._deleted: deque[tuple[str, str]] = deque(maxlen=MAX_RECENT_DELETIONS)

    async def read(self, owner: str, part: str, ids: Sequence[str], reserve: Reserve) -> dict[str, bytes]:
        """Return the BODY, CONVERSATION or ITEM for each id. Ids after an unknown one may be left out too."""
        contents: dict[str, bytes] = {}
        unique = list(dict.fromkeys(ids))
        for at in range(0, len(unique), IDS_PER_CALL):
            batch = unique[at : at + IDS_PER_CALL]
            locations = await self._locate(owner, part, batch)
            try:
                contents |= await self._contents(owner, locations, reserve)
            except HolderUnreachable:  # the holder may have stopped meanwhile, and passed its responses on
                locations = await self._locate(owner, part, batch)
                contents |= await self._contents(owner, locations, reserve)
            if len(locations) < len(batch):
                break
        return contents

    async def delete(self, owner: str, response_id: str) -> bool:
        """Delete one of the owner's responses, and return whether it existed."""
        locations = await self._locate(owner, BODY, [response_id])
        if not locations:
            return False
        was_here = self._delete_here(owner, response_id)
        query = PeerQuery(tenant=owner, delete=response_id)
        # During a hand-over, two gateways hold the response.
        replies = await asyncio.gather(*(self._links.call(peer, query) for peer in self._links.peers))
        is_confirmed = was_here or any(reply is not None and reply.is_done for reply in replies)
        if not is_confirmed and any(reply is None for reply in replies):
            raise HolderUnreachable
        # It existed, and is gone. A holder whose first reply came late has denied the repeated query.
        return True

    def _delete_here(self, owner: str, response_id: str) -> bool:
        self._deleted.append((owner, response_id))  # a gateway that is stopping may be about to pass it here
        return self.local.delete(owner, response_id)

    async def answer(self, peer: str, query: PeerQuery) -> PeerReply:
        """Answer another gateway's call."""
        match query.WhichOneof("kind"):
            case "find":
                return PeerReply(found=self.local.find(query.tenant, query.find.part, query.find.ids))
            case "read":
                return PeerReply(blocks=self.local.blocks(query.tenant, query.read).values())
            case "delete":
                return PeerReply(is_done=self._delete_here(query.tenant, query.delete))
            case "adopt":
                return PeerReply(is_done=await self._adopt(peer, query.tenant, query.adopt))
        return PeerReply()

    async def hand_over(self) -> None:
        """Give this gateway's responses to the others, newest first, for up to HAND_OVER_S."""
        self._is_handing_over = True
        if next(self.local.newest_first(), None) is not None:
            await self._offer_all()
        await self._links.announce_leaving()

    async def _offer_all(self) -> None:
        responses = self.local.newest_first()
        refusing: set[str] = set()
        try:
            async with asyncio.timeout(HAND_OVER_S), asyncio.TaskGroup() as tasks:
                offers = [tasks.create_task(self._offer(responses, refusing)) for _ in range(MAX_TRANSFERS)]
        except TimeoutError:
            get_logger().warning("stored_responses_lost", why=f"the hand-over took more than {HAND_OVER_S:g} s")
            return
        if not all(each.result() for each in offers):
            get_logger().warning("stored_responses_lost", why="no coordinator or sidecar links this gateway to the others")

    async def _offer(self, responses: Iterator[tuple[str, ResponseDigests]], refusing: set[str]) -> bool:
        """Offer each response until a gateway takes it. Return False if the links to the others are lost."""
        for owner, response in responses:
            manifest = StoredManifest(id=response.response_id, body=response.body, conversation=response.conversation, items=response.items)
            manifest.expires_in_s = response.expires_at - self.local.clock()
            while manifest.ByteSize() <= MAX_MANIFEST_BYTES:
                if not await self._links.rejoined():
                    return False
                if not (heirs := self._links.peers - refusing):
                    return True
                first_block = int.from_bytes(response.conversation[:DIGEST_BYTES])  # a conversation's turns stay together
                heir = sorted(heirs)[first_block % len(heirs)]
                reply = await self._links.call(heir, PeerQuery(tenant=owner, adopt=manifest))
                is_deleted = not self.local.find(owner, BODY, [response.response_id])
                if is_deleted or (reply is not None and reply.is_done):
                    break
                if heir in self._links.peers:  # or it may take the response once it is linked again
                    refusing.add(heir)
        return True

    async def _adopt(self, peer: str, owner: str, manifest: StoredManifest) -> bool:
        if self.local.find(owner, BODY, [manifest.id]):  # a peer never replaces a response
            return not self._is_handing_over
        expires_at = self.local.clock() + manifest.expires_in_s
        response = ResponseDigests(manifest.id, manifest.body, manifest.conversation, dict(manifest.items), expires_at)
        with suppress(HolderUnreachable):
            blocks = await self._blocks(peer, owner, response.digests)
            if (owner, manifest.id) in self._deleted:
                return True
            if not self._is_handing_over:
                self.local.add(owner, response, blocks)
                return True
        return False

    async def _locate(self, owner: str, part: str, ids: Sequence[str]) -> Locations:
        """Return where the ids are, without those that no gateway has."""
        deadline = asyncio.get_running_loop().time() + self._patience_s
        while True:
            locations = {each: ("", digests) for each, digests in self.local.find(owner, part, ids).items()}
            missing = [each for each in ids if each not in locations and len(each) <= MAX_ID_LENGTH]
            if not missing:
                return locations
            query = PeerQuery(tenant=owner, find=StoredLookup(part=part, ids=missing))
            if (remote := await self._find_at_peers(query)) is not None:
                return locations | remote
            try:
                async with asyncio.timeout_at(deadline):
                    await self._links.changed()
            except TimeoutError:
                raise HolderUnreachable from None

    async def _find_at_peers(self, query: PeerQuery) -> Locations | None:
        """Return as soon as all ids are found. Return None if a gateway that did not reply may hold the rest."""

        async def find_at(peer: str) -> tuple[str, PeerReply | None]:
            return peer, await self._links.call(peer, query)

        locations: Locations = {}
        is_complete = self._links.reaches_all
        calls = [asyncio.create_task(find_at(peer)) for peer in self._links.peers]
        try:
            for call in asyncio.as_completed(calls):
                peer, reply = await call
                if reply is None:
                    is_complete = False
                    continue
                locations |= {each: (peer, digests) for each, digests in reply.found.items()}
                if len(locations) == len(query.find.ids):
                    return locations
        finally:
            for task in calls:
                task.cancel()
        return locations if is_complete else None

    async def _contents(self, owner: str, locations: Locations, reserve: Reserve) -> dict[str, bytes]:
        by_holder: dict[str, list[bytes]] = {}
        for holder, digests in locations.values():
            by_holder.setdefault(holder, []).append(digests)
            full_blocks = max(0, len(digests) // DIGEST_BYTES - 1)
            reserve(full_blocks * BLOCK_BYTES)
        blocks: Blocks = {}
        for holder, wanted in by_holder.items():
            blocks |= await self._blocks(holder, owner, b"".join(wanted))
        contents = {}
        for each, (_, digests) in locations.items():
            pieces = [blocks[digest] for digest in cut(digests, DIGEST_BYTES)]
            reserve(len(pieces[-1]) if pieces else 0)  # only now is the last block's size known
            contents[each] = b"".join(pieces)
        return contents

    async def _blocks(self, holder: str, owner: str, digests: bytes) -> Blocks:
        """Return all the blocks, and read from `holder` those that this gateway lacks."""
        blocks = self.local.blocks(owner, digests)
        missing = set(cut(digests, DIGEST_BYTES)) - blocks.keys()
        for page in cut(b"".join(missing), BLOCKS_PER_CALL * DIGEST_BYTES):
            async with self._transfers:
                reply = await self._links.call(holder, PeerQuery(tenant=owner, read=page))
            if reply is None:
                break
            blocks |= {digest_of(block): block for block in reply.blocks}
        if not missing <= blocks.keys():
            raise HolderUnreachable
        return blocks
