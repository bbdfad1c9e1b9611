"""Ask a server for a stream's token counts, and learn from its errors whether it rejects that. The worker then counts by itself. No IO.

One client's bad request must change nothing for the others. An error can quote any word that a client has sent, so a rejection is
remembered only if the retry succeeded. It then applies only to the value that was rejected.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

MAX_REMEMBERED: Final = 64  # per route; the oldest is forgotten first
MAX_VALUE_CHARACTERS: Final = 200


class UsageTrial:
    """One request's attempts with and without the `fields` of `UpstreamBody.usage_fields`. `rejected` is shared by its route's requests."""

    def __init__(self, rejected: deque[str], fields: Mapping[str, object]) -> None:
        self.fields = {} if rejected and repr(fields) in rejected else fields  # for the next attempt
        self._rejected = rejected
        self._suspect = ""

    def should_retry(self, problem: str) -> bool:
        """Take the message with which the server called the request invalid. Return whether `fields` has changed because of it."""
        if not self.fields or not ("stream_options" in problem or "include_usage" in problem):
            return False
        self._suspect = repr(self.fields)
        self.fields = {}
        return True

    def succeeded(self) -> None:
        """Remember the rejection that the success confirms, so that later requests avoid it."""
        if 0 < len(self._suspect) <= MAX_VALUE_CHARACTERS and self._suspect not in self._rejected:
            self._rejected.append(self._suspect)
