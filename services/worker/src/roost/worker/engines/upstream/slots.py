"""Interfaces for choosing a model server's slot (one of its parallel sequences, each with a KV cache) and transferring that KV cache."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

from roost.worker.engines.byte_chunks import ByteChunks


class SlotLease(Protocol):
    """One request's exclusive use of a model server slot: one of the server's parallel sequences, with its own KV cache."""

    @property
    def request_fields(self) -> Mapping[str, object]:
        """The request body fields that make the model server use this KV cache slot."""

    async def restore(self, kv_cache: ByteChunks) -> bool:
        """Restore a KV cache that another server exported. Return whether that succeeded. Raises httpx.HTTPError."""

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:
        """Export this slot's KV cache, for another server to resume from. `tokens` is its estimated length.

        Return () if that fails or it exceeds `max_bytes`. Raises httpx.HTTPError.
        """

    def release(self) -> None:
        """Free the slot."""


class SlotPool(Protocol):
    """The slots of one model server: its parallel sequences, each with its own KV cache."""

    @property
    def can_export(self) -> bool:
        """Whether KV caches can be exported and restored."""

    def take(self, text: str) -> SlotLease:
        """Reserve the free server slot whose cached prompt best matches the prompt `text`."""


class NoSlots:
    """A no-op slot allocator, for model servers that assign requests to KV cache slots themselves."""

    request_fields: Final[Mapping[str, object]] = {}
    can_export: Final = False

    async def restore(self, kv_cache: ByteChunks) -> bool:  # noqa: ARG002
        return False

    async def export_kv_cache(self, tokens: int, max_bytes: int) -> ByteChunks:  # noqa: ARG002
        return ()

    def release(self) -> None:
        """Do nothing: the model server manages its KV cache slots itself, so none was reserved."""

    def take(self, text: str) -> SlotLease:  # noqa: ARG002
        return self


NO_SLOTS: Final = NoSlots()
