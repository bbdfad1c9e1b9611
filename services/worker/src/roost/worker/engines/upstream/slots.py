"""Interfaces for choosing a model server's slot (one of its parallel sequences, each with a KV cache) and transferring that KV cache."""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from roost.cluster.conversations import HeldConversation
from roost.worker.byte_chunks import ByteChunks
from roost.worker.engines.upstream.segments import CallSpace, SegmentedResponse
from roost.worker.kvcache.admission import Shortage
from roost.worker.kvcache.slots import Ending


class CacheUser:
    """What a request's queue and the worker's memory mean for its use of the KV cache. This one stands for a request outside a worker.

    Of the running requests, the one with the lowest `rank` pauses first.
    """

    caller = ""
    is_background = False
    rank = (0, 0)

    def must_pause(self) -> bool:
        """Return whether a restart or another request waits for this one's part of the cache."""
        return False

    def is_cache_growing(self) -> bool:
        """Return whether the server restarts with a larger cache as soon as its requests have paused."""
        return False

    def can_grow(self, shortage: Shortage, output_tokens: int) -> bool:  # noqa: ARG002
        """Return whether the request, which has generated `output_tokens`, would get a larger cache if it paused."""
        return False

    def queued_tokens(self) -> int:
        """Return the cache for which the server's agents wait, or 0."""
        return 0

    def record_admitted(self) -> None:
        """Record that the request has got its part of the cache."""

    def record_decoding(self) -> None:
        """Record that the server has generated a token, which the client may not see yet."""

    def record_wait(self, tokens: int, seconds: float) -> None:
        """Record that output was held back for this long, because the cache had fewer than `tokens`."""


class RequestOrigin(NamedTuple):
    """The `owner` whose KV caches a request may use, and the worker (`cache_peer`) that the scheduler thinks has its conversation."""

    owner: str = ""
    cache_peer: str = ""
    turn: HeldConversation | None = None  # how schedulers are told of the cache that it leaves
    user: CacheUser = CacheUser()
    cluster_has_had_keys: bool = False


NO_ORIGIN: Final = RequestOrigin()


class SlotLease(CallSpace, Protocol):
    """One request's use of a model server slot: one of the server's parallel sequences, with its own KV cache."""

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that make the model server use this slot."""

    @property
    def wants_larger_cache(self) -> bool:
        """Whether the request has paused for the space of a tool call."""

    @property
    def is_restored(self) -> bool:
        """Whether the slot's KV cache has just come from a file."""

    def distrust(self) -> None:
        """Delete the file that the slot was restored from, because the request has failed."""

    def watch(self, interrupt: Callable[[], None]) -> None:
        """Record that a watched call has been sent. `interrupt` is called to pause it, and must end it and call `release`."""

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore a KV cache that another server exported. Return whether that succeeded."""

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export this slot's KV cache of about `tokens` tokens, for another server. Return () if that fails or it exceeds `max_bytes`."""

    def release(self, ending: Ending, timings: object = None) -> None:
        """Free the slot. `timings` are the last that the server has sent for the call's only choice. Idempotent."""


class SlotPool(Protocol):
    """The slots of a server that lets the worker choose among them."""

    @property
    def can_export(self) -> bool:
        """Whether a running request's KV cache can migrate with it."""

    @property
    def saves(self) -> bool:
        """Whether conversations are saved when they lose their slot."""

    @property
    def shares_cache(self) -> bool:
        """Whether the slots could fill the KV cache together."""

    async def take(self, text: bytes | None, origin: RequestOrigin, request: SegmentedResponse | int) -> SlotLease | Shortage:
        """Reserve the best slot for the prompt `text` and a part of the KV cache, and bring the prompt's conversation into the slot.

        `request` is the response to generate, or else an upper bound on the tokens of the inputs. Raises InvalidField.

        With None, the server chooses. Pass b"" for a request that turns the cache off, which must not count as a useless restore.
        """
