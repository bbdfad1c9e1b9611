"""Hide from the client that a vLLM or SGLang server has ended its response for lack of KV cache. No IO.

Such a server reports that like any other limit, and only its last token counts tell the two apart. So an ending at a limit is held back
until those have come. If it is false, the response goes on in a larger server, as after a failover:

1. One that the client has nothing of starts again.
2. Plain text is continued.
3. A repeatable stream is rerun, and must repeat what the client has.
4. Any other stream fails.
"""

import re
from dataclasses import replace
from typing import Final

from roost.cluster.errors import ResponseCut
from roost.relay.routes import HttpChunk, StreamFormat
from roost.relay.splice import ChoicesContinuation, ChoicesRerun, Diverged, SentChoices, Splice, choices_of
from roost.relay.sse import split_events, write_event
from roost.relay.stream_rules import SentLog
from roost.worker.engines.interface import Resume
from roost.worker.engines.upstream.request_body import UpstreamBody

# In the APIs of chats, Anthropic and Responses. A quote inside a JSON string is escaped, so no generated text can match.
_AT_LIMIT: Final = re.compile(rb'reason": ?"(?:length|max_tokens|max_output_tokens)"')


class HeldEnding:
    """One response across its attempts. Pass each chunk through `take`, and end each attempt with `release` or `drop`.

    `earlier` is the output from before a failover.
    """

    def __init__(self, request: UpstreamBody, earlier: Resume | None) -> None:
        self.has_sent = False  # the client has a part of the stream
        self._request = request
        self._earlier = earlier
        self._may_go_on = request.route.stream is StreamFormat.OPENAI and (request.http.can_continue or request.is_repeatable)
        self._held: list[HttpChunk] = []
        self._sent = SentLog()
        self._sent_tokens = 0  # of this worker's output, at the last cut
        self._splice: Splice | None = None

    @property
    def choices_at_limit(self) -> int:
        """How many of the response's choices have ended at a limit."""
        return len(_AT_LIMIT.findall(b"".join([chunk.body for chunk in self._held])))

    def take(self, chunk: HttpChunk) -> HttpChunk | None:
        """Return the part of a chunk that may be sent now. Raises ResponseCut."""
        if chunk.status and self.has_sent:
            chunk = self._begin_again(chunk)
        elif chunk.status and not chunk.is_continuation:
            self._earlier = None
        if chunk.is_stream and not (self._held or _AT_LIMIT.search(chunk.body)):
            return self._send(chunk)
        if not self.has_sent:
            self._held.append(chunk)
            return None

        passed: list[bytes] = []
        held: list[bytes] = []
        for event, data in split_events(chunk.body):
            is_output = bool(data and choices_of(data))  # other choices may still be running
            is_held = _AT_LIMIT.search(event) or ((held or self._held) and not is_output)
            (held if is_held else passed).append(event)
        if held:
            self._held.append(replace(chunk, body=b"".join(held), tokens=0 if passed else chunk.tokens))
        return self._send(replace(chunk, body=b"".join(passed))) if passed else None

    def release(self) -> list[HttpChunk]:
        """Return the rest of a response that has really ended. Raises ResponseCut."""
        held, self._held = self._held, []
        rest = [sent for chunk in held if (sent := self._send(chunk) if chunk.is_stream else chunk) is not None]
        try:
            if self._splice is not None:
                self._splice.check_complete()
        except Diverged:
            raise self._differs() from None
        return rest

    def drop(self) -> HttpChunk | None:
        """Discard a false ending. Return the last output in it, if the client has the rest of the stream. Raises ResponseCut."""
        held, self._held = self._held, []
        if not self.has_sent:
            return None
        events = []
        for _, data in split_events(b"".join([chunk.body for chunk in held])):
            if data is not None and (choices := choices_of(data)):
                events.append(write_event(data | {"choices": [choice | {"finish_reason": None} for choice in choices]}))
        return self._send(replace(held[-1], body=b"".join(events), tokens=sum(chunk.tokens for chunk in held)))

    def next_start(self, output_tokens: int, fingerprint: str, *, can_continue: bool) -> Resume | None:
        """Return the output from which a stream of `output_tokens` continues, or None for a rerun. Raises ResponseCut."""
        earlier = self._earlier or Resume(0)
        self._sent_tokens = output_tokens - earlier.first_index
        text = SentChoices(self._sent.read()).plain_text if can_continue else ""
        if text:
            return Resume(output_tokens, text=earlier.text + text, fingerprint=earlier.fingerprint or fingerprint)
        if not (self._may_go_on and self._request.is_repeatable):
            raise ResponseCut(self._request.client_model, "this kind of stream cannot be continued")
        return None

    def _begin_again(self, first: HttpChunk) -> HttpChunk:
        """Make the first chunk of a later attempt a part of the stream that has begun."""
        if not first.is_stream:
            raise ResponseCut(self._request.client_model, f"its server returned {first.status} for the rest")
        sent = SentChoices(self._sent.read())
        sent.tokens = self._sent_tokens
        self._splice = ChoicesContinuation(sent) if first.is_continuation else ChoicesRerun(sent)
        return replace(first, status=0, headers=(), is_continuation=False)

    def _send(self, chunk: HttpChunk) -> HttpChunk | None:
        if self._splice is not None:
            try:
                chunk = replace(chunk, body=self._splice.filter(chunk.body))
            except Diverged:
                raise self._differs() from None
        if not chunk.body:
            return None
        self.has_sent = True
        if self._may_go_on:
            self._sent.add(chunk.body)
        return chunk

    def _differs(self) -> ResponseCut:
        return ResponseCut(self._request.client_model, "the larger server produced different output")
