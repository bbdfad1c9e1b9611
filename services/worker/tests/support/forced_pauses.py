"""Make responses on a real llama.cpp pause at known tokens, however fast the server is."""

from roost.worker.engines.slots.leases import Slot
from roost.worker.engines.upstream import pool
from roost.worker.kvcache import admission


class OneEventAtATime(pool.Exchange):
    """A response that its reader gets event by event, as if the server were slow. Closing it loses what has not been read."""

    def __init__(self, *arguments):
        self._has_arrived = False
        self._unread = b""
        super().__init__(*arguments)

    @property
    def is_complete(self):
        return self._has_arrived and not (self._unread or self._chunks)

    @is_complete.setter
    def is_complete(self, has_arrived):
        self._has_arrived = has_arrived

    def take(self):
        first, end, self._unread = (self._unread + super().take()).partition(b"\n\n")
        self.buffered_bytes = len(self._unread)
        return first + end


def pause_every(monkeypatch, tokens, *, is_forced=False):
    """Have each call give way after this many tokens. With `is_forced`, that also hits those that cannot be continued, each time later."""
    record_progress = Slot.record_progress

    def give_way(self, prompt_tokens, output_tokens, tokens_per_s):
        record_progress(self, prompt_tokens, output_tokens, tokens_per_s)
        if output_tokens >= tokens + self._request.claim.lost_tokens:
            allocation = self._manager._table.allocations.get(self._request)
            if is_forced and allocation is not None:
                allocation.is_continuable = True
            self._slots.perform(self._manager.give_way(self._request))

    monkeypatch.setattr(pool, "Exchange", OneEventAtATime)
    monkeypatch.setattr(Slot, "record_progress", give_way)
    monkeypatch.setattr(admission, "SHORT_TOKENS", 0)
