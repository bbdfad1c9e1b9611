"""Collect the streamed events of one text generation into a single result object, `Generation`."""

from roost.client.results import Accepted, Completed, Decision, Event, Generation, Resumed, Scheduled, Token


class EventCollector:
    """Accumulates the streamed events of one generation. After the final Completed event, `generation()` returns the result."""

    def __init__(self) -> None:
        self._decisions: list[Decision] = []
        self._tokens: list[Token] = []
        self._resumed: list[Resumed] = []
        self._request_id = ""
        self._completed: Completed | None = None

    def add(self, event: Event) -> None:
        match event:
            case Scheduled():
                self._decisions.append(event.decision)
                self._request_id = event.decision.request_id
            case Accepted():
                self._request_id = event.request_id
            case Resumed():
                self._resumed.append(event)
            case Token():
                self._tokens.append(event)
            case Completed():
                self._completed = event

    def generation(self) -> Generation:
        """Return the result (text and metadata) built from the collected events. The final Completed event must have been added."""
        if self._completed is None:
            raise AssertionError("an iteration that ends without an error ends with Completed")
        return Generation(
            request_id=self._request_id,
            text="".join(token.text for token in self._tokens),
            tokens=tuple(self._tokens),
            decisions=tuple(self._decisions),
            usage=self._completed.usage,
            timings=self._completed.timings,
            cache=self._completed.cache,
            finish_reason=self._completed.finish_reason,
            resumed=tuple(self._resumed),
            resumes=self._completed.resumes,
            exactness=self._completed.exactness,
            approximate_because=self._completed.approximate_because,
        )
