"""Interfaces for choosing a model server's slot (one of its parallel sequences, each with a KV cache) and transferring that KV cache."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, Protocol

from roost.worker.byte_chunks import ByteChunks


class RequestOrigin(NamedTuple):
    """The `tenant` whose KV caches a request may use, and the worker (`cache_peer`) that the scheduler thinks has its conversation."""

    tenant: str = ""
    cache_peer: str = ""


NO_ORIGIN: Final = RequestOrigin()


class SlotLease(Protocol):
    """One request's use of a model server slot: one of the server's parallel sequences, with its own KV cache."""

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that make the model server use this slot."""

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore a KV cache that another server exported. Return whether that succeeded."""

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export this slot's KV cache of about `tokens` tokens, for another server. Return () if that fails or it exceeds `max_bytes`."""

    def release(self, timings: object) -> None:
        """Free the slot. `timings` are the response's, {} if it had none, or None if the server sent no output."""


class SlotPool(Protocol):
    """The slots of a server that lets the worker choose among them."""

    @property
    def can_export(self) -> bool:
        """Whether a running request's KV cache can migrate with it."""

    @property
    def saves(self) -> bool:
        """Whether conversations are saved when they lose their slot."""

    async def take(self, text: bytes | None, origin: RequestOrigin) -> SlotLease:
        """Reserve the best slot for the prompt `text`, and bring its conversation into it.

        With None, the server chooses. Pass b"" for a request that turns the cache off, which must not count as a useless restore.
        """
