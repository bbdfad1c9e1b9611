"""Decide how a streamed HTTP response resumes when its worker dies.

The first step that applies is taken:
1. If nothing was sent to the client, run the request again on another worker.
2. If only plain text was sent, and the next model server is known to continue text correctly, have it continue that text.
3. Run the request again, check that the output repeats what was sent, and send only the new part. This suits deterministic requests.
4. End the stream with an error.
"""

from roost.gateway.http.errors import ApiError
from roost.relay.messages import HttpChunk
from roost.relay.routes import StreamFormat
from roost.relay.sent_log import SentLog
from roost.relay.splice import ChoicesContinuation, ChoicesRerun, Diverged, EventsRerun, SentChoices, Splice
from roost.relay.sse import DONE


class RerunNeeded(Exception):
    """After a failover, the new server restarted the response instead of continuing it. The caller should rerun the whole request."""


class StreamComplete(Exception):
    """Signals that no failover is needed, because the client had received all output before the worker died.

    `lacks_done` is true if the gateway must still send the stream's closing `[DONE]` event.
    """

    def __init__(self, *, lacks_done: bool) -> None:
        super().__init__()
        self.lacks_done = lacks_done


class StreamFailover:
    """Records the stream events sent to one client, so that a retry on another worker sends the client no duplicates."""

    __slots__ = ("_format", "_log", "_splice", "can_continue")

    def __init__(self, stream_format: StreamFormat, *, can_continue: bool) -> None:
        self._format = stream_format
        self._log = SentLog()
        self._splice: Splice | None = None
        self.can_continue = can_continue

    def sent_text(self) -> tuple[str, int]:
        """Return the text that the client already has and its token count, or ("", 0) if a new worker cannot continue from it.

        Raises StreamComplete if the client already has the whole response.
        """
        if not self._log or self._format is not StreamFormat.OPENAI:
            return "", 0
        events = self._log.read()
        sent = SentChoices(events)
        if events.endswith(DONE) or sent.has_usage:
            raise StreamComplete(lacks_done=not events.endswith(DONE))
        text = sent.plain_text if self.can_continue else ""
        return (text, sent.tokens) if text and _is_unicode(text) else ("", 0)

    def accept(self, chunk: HttpChunk) -> bytes:
        """Record a chunk of a worker's stream, and return the events that the client has not received yet.

        Raises RerunNeeded or ApiError if the output after a failover does not match what the client already has.
        """
        if chunk.status and self._log:
            self._splice = self._new_splice(is_continuation=chunk.is_continuation)
        events = chunk.body
        if self._splice is not None:
            try:
                events = self._splice.filter(events)
            except Diverged:
                raise self._diverged() from None
        self._log.add(events)
        return events

    def check_complete(self) -> None:
        """After a failover, check that the new worker's finished stream caught up with the output that the client already had.

        Raises RerunNeeded or ApiError if it ended too early.
        """
        try:
            if self._splice is not None:
                self._splice.check_complete()
        except Diverged:
            raise self._diverged() from None

    def _new_splice(self, *, is_continuation: bool) -> Splice:
        if self._format is not StreamFormat.OPENAI:
            return EventsRerun(self._log.read())
        sent = SentChoices(self._log.read())
        return ChoicesContinuation(sent) if is_continuation else ChoicesRerun(sent)

    def _diverged(self) -> Exception:
        if isinstance(self._splice, ChoicesContinuation):
            self.can_continue = False
            return RerunNeeded()
        why = "the worker was lost, and a rerun produced different output; send the request again, or set a seed to make reruns repeatable"
        return ApiError(502, "server_error", "generation_interrupted", why)


def _is_unicode(text: str) -> bool:
    """Return whether `text` can be encoded as UTF-8, which is required to resume a response from it after a failover.

    Encoding fails if the stream was cut between the halves of a UTF-16 surrogate pair.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
