"""What `Generate` and `Forward` share around a call to a model server: the request's slot, and the KV cache that moves with it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

from roost.relay.stream_rules import Continues
from roost.worker.engines.interface import Exported, KvCache, Resume, Stalled
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.slots import NO_SLOTS, SlotPool


@dataclass(frozen=True, slots=True)
class ServerTraits:
    """What a model server supports, such as chat and resuming after a failover."""

    fingerprint: str
    continues: Continues
    slots: SlotPool = NO_SLOTS
    can_chat: bool = True


class ServerRequest:
    """Holds the slot whose cached prompt best matches `text` while its `with` block runs. With None, the server chooses the slot."""

    def __init__(self, client: UpstreamClient, traits: ServerTraits, text: str | None) -> None:
        self._client = client
        self._traits = traits
        self._slot = NO_SLOTS if text is None else traits.slots.take(text)
        self._max_bytes = 0
        self.call: Call[Any] | None = None
        self.has_kv_cache = False  # one was restored
        self.is_exporting = False  # the request must stop and call `export`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._slot.release()

    @property
    def fields(self) -> Mapping[str, object]:
        """The request body fields that select the slot and the LoRA adapter."""
        adapter = self._client.server.fields
        return self._slot.request_fields if adapter is None else {**self._slot.request_fields, **adapter}

    async def restore(self, resume: Resume | None) -> None:
        """Restore the KV cache that came with a migrated request, if it fits this server. Raises EngineFailed."""
        kv_cache = () if resume is None or resume.state is None else resume.state.take(self._traits.fingerprint)
        self.has_kv_cache = bool(kv_cache) and await self._client.wait(self._slot.restore(kv_cache))

    @property
    def exporter(self) -> Callable[[int], None] | None:
        """The value of `PrefillDone.request_export`."""
        return self._request_export if self._traits.slots.can_export else None

    def _request_export(self, max_bytes: int) -> None:
        self.is_exporting, self._max_bytes = True, max_bytes
        if self.call is not None:
            self.call.exchange.wake()

    async def export(self, tokens: int) -> Exported:
        """Export the slot's KV cache, of about `tokens` tokens, after the call has been closed. Raises EngineFailed."""
        kv_cache = await self._client.wait(self._slot.export_kv_cache(tokens, self._max_bytes))
        return Exported(KvCache(self._traits.fingerprint, kv_cache) if kv_cache else None)


def stalled(client: UpstreamClient) -> Stalled:
    """Return the event for a call that has stalled."""
    return Stalled(f"{client.server} accepts requests but does not respond to them")
