"""What `Generate` and `Forward` share around a call to a model server: the request's slot, and the KV cache that moves with it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

from roost.relay.stream_rules import Continues
from roost.worker.engines.interface import Exported, KvCache, Resume, Stalled
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.slots import RequestOrigin, SlotLease, SlotPool


@dataclass(frozen=True, slots=True)
class ServerTraits:
    """What a model server supports, such as chat and resuming after a failover."""

    fingerprint: str
    continues: Continues
    slots: SlotPool | None = None  # None if the server assigns them itself
    can_chat: bool = True
    takes_salt: bool = False  # it divides its prefix cache by `cache_salt`


class ServerRequest:
    """One request's slot, which it holds from `take_slot` to the end of the `with` block. Set `call` once the request is sent."""

    def __init__(self, client: UpstreamClient, traits: ServerTraits) -> None:
        self._client = client
        self._traits = traits
        self._slot: SlotLease | None = None
        self._max_bytes = 0
        self.call: Call[Any] | None = None
        self.has_kv_cache = False  # that of a migrated request was restored
        self.is_exporting = False  # the request must stop and call `export`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._slot is not None:
            parser = None if self.call is None else self.call.parser
            self._slot.release(None if parser is None or not (parser.timings or parser.events) else parser.timings or {})

    async def take_slot(self, text: bytes | None, origin: RequestOrigin, resume: Resume | None = None) -> None:
        """Take the best slot for the prompt `text`, with the KV cache of its conversation or migration. See `SlotPool.take`."""
        if (slots := self._traits.slots) is not None:
            kv_cache = () if resume is None or resume.state is None or not slots.can_export else resume.state.take(self._traits.fingerprint)
            self._slot = await slots.take(text, origin)
            self.has_kv_cache = bool(kv_cache) and await self._slot.restore(kv_cache)

    @property
    def fields(self) -> Mapping[str, object]:
        """The request body fields that select the slot and the LoRA adapter."""
        adapter = self._client.server.fields or {}
        return adapter if self._slot is None else {**self._slot.request_fields, **adapter}

    @property
    def exporter(self) -> Callable[[int], None] | None:
        """The value of `PrefillDone.request_export`."""
        return self._request_export if self._traits.slots is not None and self._traits.slots.can_export else None

    def _request_export(self, max_bytes: int) -> None:
        self.is_exporting, self._max_bytes = True, max_bytes
        if self.call is not None:
            self.call.exchange.wake()

    async def export(self, tokens: int) -> Exported:
        """Export the slot's KV cache, of about `tokens` tokens, after the call has been closed."""
        kv_cache = () if self._slot is None else await self._slot.export_kv_cache(tokens, self._max_bytes)
        return Exported(KvCache(self._traits.fingerprint, kv_cache) if kv_cache else None)


def stalled(client: UpstreamClient) -> Stalled:
    """Return the event for a call that has stalled."""
    return Stalled(f"{client.server} accepts requests but does not respond to them")
