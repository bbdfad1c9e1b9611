"""Recover the last tokens of a llama.cpp stream, which it never sends if they could begin a stop string when it reaches a limit. No IO.

A further call, the *tail*, generates them again without the stop strings. It adds only output: the response keeps its own finish reason
and counts. The worker cannot match the stop strings itself instead, because a chat's events lack the tags that the model has generated.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from roost.relay.splice import SentChoices
from roost.worker.engines.upstream.segment_events import split_at_ending, text_of_events


@dataclass(frozen=True, slots=True)
class Tail:
    """The end of a response that may lack output.

    - `tokens`: the length of the response, at which the tail stops too.
    - `own_events`: what the server has sent after the last output that it counted.
    - `continued_text`: the earlier output in the prompt of that call.
    """

    tokens: int
    own_events: bytes
    continued_text: str
    stop_strings: Sequence[str]

    def last_events(self, generated: bytes) -> bytes:
        """Return the response's last events, given those of the tail that the client does not have."""
        output, _ = split_at_ending(generated)
        if not output or self._has_stop_string(output):  # other tokens were drawn this time
            return self.own_events
        _, ending = split_at_ending(self.own_events)
        return output + ending

    def _has_stop_string(self, events: bytes) -> bool:
        text = text_of_events(events)
        texts = SentChoices(events).fields.values() if text is None else (text.content, text.reasoning)
        return any(stop in each for each in texts for stop in self.stop_strings if stop)
