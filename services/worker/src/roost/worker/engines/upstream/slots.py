"""Interfaces for choosing a model server's slot (one of its parallel sequences, each with a KV cache) and transferring that KV cache."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, Protocol

from roost.cluster.conversations import HeldConversation
from roost.worker.byte_chunks import ByteChunks
from roost.worker.engines.upstream.segments import SegmentedResponse


class RequestOrigin(NamedTuple):
    """The `tenant` whose KV caches a request may use, and the worker (`cache_peer`) that the scheduler thinks has its conversation."""

    tenant: str = ""
    cache_peer: str = ""
    turn: HeldConversation | None = None  # how schedulers are told of the cache that it leaves


NO_ORIGIN: Final = RequestOrigin()


class Allowance(NamedTuple):
    """The `cells` of the KV cache that a call reserves, and its limit on output tokens (0: the request's own).

    Unless `is_last`, a response that reaches this limit goes on in a further call.
    """

    cells: int
    max_tokens: int = 0
    is_last: bool = True


class Shortage(NamedTuple):
    """The KV cache has too little space for a request, which needs `own_tokens`.

    With the running requests it would need `all_tokens`. That is 0 if the cache is too small even for this request alone.

    With `max_restart_s`, conversations evict each other, and each eviction writes a whole one to disk. A larger cache is then worth a
    restart of that many seconds. If `all_tokens` is 0, the request could run now, and `own_tokens` would hold all conversations.
    """

    own_tokens: int
    all_tokens: int = 0
    max_restart_s: float = 0.0


class SlotLease(Protocol):
    """One request's use of a model server slot: one of the server's parallel sequences, with its own KV cache."""

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that make the model server use this slot."""

    @property
    def allowance(self) -> Allowance:
        """The request's part of the KV cache."""

    @property
    def is_restored(self) -> bool:
        """Whether the slot's KV cache has just come from a file."""

    def distrust(self) -> None:
        """Delete the file that the slot was restored from, because the request has failed."""

    async def erase(self) -> None:
        """Empty the slot after an error."""

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore a KV cache that another server exported. Return whether that succeeded."""

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export this slot's KV cache of about `tokens` tokens, for another server. Return () if that fails or it exceeds `max_bytes`."""

    def release(self, timings: object, *, is_cut: bool = False) -> None:
        """Free the slot. `timings` are the response's, {} if it had none, or None if the server sent no output.

        With `is_cut`, the request was sent and then cancelled.
        """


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
