"""What a call to a model server holds: its slot and its part of the KV cache, which it may pause or export."""

import secrets
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from roost.cluster.errors import EngineFailed
from roost.infra.telemetry.logs import get_logger
from roost.relay.json_fields import join_object, raw, split_object
from roost.relay.routes import HttpRequest, Task, paths_of
from roost.relay.stream_rules import Continues
from roost.worker.engines.interface import Exported, Finished, KvCache, Paused, Resume
from roost.worker.engines.upstream.client import Call, UpstreamClient
from roost.worker.engines.upstream.continuation import begun_message
from roost.worker.engines.upstream.generation_body import GENERATING_PATHS, GenerationBody
from roost.worker.engines.upstream.queries import DefaultSeed
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.server import ServerKind
from roost.worker.engines.upstream.slots import RequestOrigin, SlotLease, SlotPool
from roost.worker.engines.upstream.sse import StreamParser
from roost.worker.engines.upstream.tool_support import ToolSupport
from roost.worker.engines.upstream.unmanaged_cache import UnmanagedCache
from roost.worker.kvcache.admission import Shortage
from roost.worker.kvcache.slots import Ending

log = get_logger()
_CACHING_PATHS: Final = paths_of(Task.GENERATE)


@dataclass(frozen=True, slots=True)
class ServerTraits:
    """What a model server supports, such as chat and resuming after a failover."""

    fingerprint: str
    continues: Continues
    tools: ToolSupport
    default_seed: DefaultSeed
    slots: SlotPool | None = None  # None if the server assigns them itself
    can_chat: bool = True
    kind: ServerKind = ServerKind.OTHER
    unmanaged_cache: UnmanagedCache | None = None  # of a llama.cpp server without `slots`


class ServerRequest:
    """One call's slot, which it holds from `take_slot` to the end of the `with` block. Pass the call to `attach` once it is sent."""

    def __init__(self, client: UpstreamClient, traits: ServerTraits, paused: Paused | None = None) -> None:
        self._client = client
        self._traits = traits
        self._slot: SlotLease | None = None
        self._response = None if paused is None else paused.response
        self._call: Call[Any] | None = None
        self._max_bytes = 0
        self._may_reuse = True
        self.has_kv_cache = False  # that of a migrated request was restored
        self.is_exporting = False  # the request must stop and call `export`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._slot is None:
            return
        if isinstance(error, EngineFailed) and self._slot.is_restored:  # the file may have crashed the server
            self._slot.distrust()
        self._release()

    def _release(self) -> None:
        slot, call = self._slot, self._call
        if slot is None:
            return
        if call is None:
            slot.release(Ending.UNSENT)
            return
        timings = call.parser.timings
        if call.response is not None:
            timings = call.response.timings if call.response.request.is_single else None  # or they are those of any one prompt
        if call.response is not None and call.response.has_failed:
            ending = Ending.DAMAGED
        elif not call.is_ended or call.is_interrupted or call.exchange.error is not None:
            ending = Ending.CUT
        elif call.exchange.status >= 400:
            ending = Ending.UNSENT if call.exchange.status < 500 else Ending.CUT
        else:
            ending = Ending.COMPLETE
        slot.release(ending, timings)

    def _interrupt(self) -> None:
        """Pause the call. Its slot is freed at once, because its reader may be waiting for a slow client."""
        if self._call is not None:
            self._call.interrupt()
        self._release()

    def finished(self, event: Finished) -> Finished:
        """Add to a response's last event why it missed the cache. Call this after the `with` block."""
        miss = None if self._response is None else self._response.cache_miss
        return event if miss is None else replace(event, cache_miss=miss)

    @property
    def has_sent(self) -> bool:
        """Whether an earlier segment has begun the response's stream."""
        return self._response is not None and self._response.has_sent

    async def take_slot(
        self, http: HttpRequest, text: bytes | None, origin: RequestOrigin, resume: Resume | None = None
    ) -> Shortage | None:
        """Take the best slot for a request with the prompt `text`, and the KV cache of its conversation or migration.

        Return what the request lacks if it cannot run now. `http.is_stream` is whether its client reads a stream. See `SlotPool.take`.
        """
        slots, unmanaged = self._traits.slots, self._traits.unmanaged_cache
        if unmanaged is not None and http.path in _CACHING_PATHS:
            self._may_reuse = unmanaged.admit(origin.owner, cluster_has_had_keys=origin.cluster_has_had_keys)
        if self._response is None and http.path in GENERATING_PATHS:
            self._response = await self._new_response(http, resume)
        if slots is None:
            return None
        taken = await slots.take(text, origin, self._response or len(http.body))
        if isinstance(taken, Shortage):
            return taken
        self._slot = taken
        if resume is not None and resume.state is not None and slots.can_export:
            kv_cache = resume.state.take(self._traits.fingerprint)
            self.has_kv_cache = bool(kv_cache) and await taken.restore(kv_cache)
        return None

    async def _new_response(self, http: HttpRequest, resume: Resume | None) -> SegmentedResponse | None:
        """Return the state of a response that may take several calls. Without slots, only a stream that may need a tail does."""
        traits = self._traits
        has_slots = traits.slots is not None
        if not (has_slots or (traits.kind is ServerKind.LLAMA_CPP and http.is_stream)):
            return None
        body = GenerationBody(http.path, http.body)
        may_need_tail = body.is_single and body.may_withhold
        if not (has_slots or may_need_tail):
            return None
        can_continue = body.can_continue(resumes_grammars=Continues.CHATS in traits.continues)
        if body.is_chat and not has_slots:  # nothing checks that the server's template continues it
            can_continue = False
        seed = await traits.default_seed.read() if may_need_tail and body.seed is None else None
        response = SegmentedResponse(
            body,
            secrets.randbits(31) if seed is None else seed,
            can_continue=can_continue,
            is_read_live=http.is_stream,
            prefers_rerun=http.prefers_rerun or seed is not None,
        )
        if resume is not None and body.is_chat:
            response.is_failover = (begun_message(body.fields) or {}).get("content") == resume.text
        return response

    @property
    def adapter_fields(self) -> Mapping[str, object]:
        """The request body fields that select the LoRA adapter."""
        return self._client.server.fields or {}

    @property
    def avoids_cache(self) -> bool:
        """Whether the request must tell llama.cpp to reuse nothing, because the cache may hold another owner's prompt."""
        return not self._may_reuse if self._slot is None else "cache_prompt" in self._slot.request_fields

    def identity_of(self, body: bytes) -> Hashable:
        """Return what a retry of this call has in common with it. The body that is sent may have a random seed."""
        return body if self._slot is None else (body, self._slot.request_fields.get("id_slot"))

    def body_for(self, body: bytes) -> bytes:
        """Return the body to send for the one that the slot was taken for. It names the slot, and begins the response's next segment."""
        slot, response = self._slot, self._response
        added = {} if slot is None else slot.request_fields
        if not self._may_reuse:
            added = {"cache_prompt": False}
        if response is None and not added:
            return body
        fields = split_object(body) if response is None else response.begin(slot, may_be_damaged=slot is not None and slot.is_restored)
        return join_object({**fields, **{name: raw(value) for name, value in added.items()}})

    def attach(self, call: Call[Any]) -> None:
        """Take note of the call. One that an earlier attempt has left keeps its own response."""
        self._call = call
        if call.response is not None and self._slot is not None:
            call.response.move_to(self._slot)
        self._response = call.response = call.response or self._response
        if self._slot is not None and self._slot.allowance.is_watched:
            self._slot.watch(self._interrupt)

    def lacking(self, shortage: Shortage, parser: StreamParser | None = None) -> Paused:
        """Return the event for a request that `take_slot` has turned away."""
        return Paused(shortage, 0, self._response, parser)

    def pause(self) -> Paused | None:
        """Return the event for a call that has ended before its response, or None."""
        response, slot = self._response, self._slot
        if response is None or self._call is None or not response.is_paused:
            return None
        if slot is not None and response.has_failed:
            log.warning("request_retried", model=self._client.name, was_restored=slot.is_restored)
            slot.distrust()
        response.starts_tool_call = slot is not None and slot.wants_larger_cache
        return Paused(None, response.context_tokens, response, self._call.parser)

    @property
    def goes_on_at_once(self) -> bool:
        """Whether the pause has nothing to do with the worker's memory or queue, so that the next call can follow."""
        return self._slot is None or (self._response is not None and self._response.awaits_tail)

    @property
    def exporter(self) -> Callable[[int], None] | None:
        """The value of `PrefillDone.request_export`."""
        return self._request_export if self._traits.slots is not None and self._traits.slots.can_export else None

    def _request_export(self, max_bytes: int) -> None:
        self.is_exporting, self._max_bytes = True, max_bytes
        if self._call is not None:
            self._call.exchange.wake()

    async def export(self, tokens: int) -> Exported:
        """Export the slot's KV cache, of about `tokens` tokens, after the call has been closed."""
        kv_cache = () if self._slot is None else await self._slot.export_kv_cache(tokens, self._max_bytes)
        return Exported(KvCache(self._traits.fingerprint, kv_cache) if kv_cache else None)
