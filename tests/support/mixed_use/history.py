"""What has happened in a run, and which errors that explains."""

import math
import re
import time
from contextlib import contextmanager
from dataclasses import dataclass

from mixed_use.apis import UNREACHABLE


@dataclass
class Circumstance:
    """For its duration it explains `errors`, for the requests with its `model` or `key` if it has one.

    With `breaks_streams`, it explains them only for the streams that another server cannot continue. It also explains any error whose
    message matches its `cause`.
    """

    name: str
    errors: frozenset = frozenset()
    model: str = ""
    key: str = ""
    breaks_streams: bool = False
    cause: str = ""
    loses_records: bool = False
    began_at: float = 0.0
    ended_at: float = math.inf

    def overlaps(self, began_at, ended_at):
        return self.began_at <= ended_at and began_at <= self.ended_at

    def explains(self, request):
        is_meant = self.model in ("", request.model) and self.key in ("", request.key)
        if not is_meant or not self.overlaps(request.sent_at, request.ended_at):
            return False
        if self.cause and re.search(self.cause, request.message):
            return True
        return request.error in self.errors and not (self.breaks_streams and request.can_be_continued)


class History:
    def __init__(self):
        self.began_at = time.monotonic()
        self.requests = []
        self.circumstances = []

    def begin(self, name, errors=(), **scope):
        self.circumstances.append(Circumstance(name, frozenset(errors), began_at=time.monotonic(), **scope))
        return self.circumstances[-1]

    @contextmanager
    def during(self, name, errors=(), **scope):
        circumstance = self.begin(name, errors, **scope)
        yield circumstance
        circumstance.ended_at = time.monotonic()

    def has_outage(self, began_at, ended_at):
        return any(UNREACHABLE in each.errors and each.overlaps(began_at, ended_at) for each in self.circumstances)

    def lines(self, requests=12):
        """Return the last circumstances and requests, in order."""
        shown = [(each.began_at, each.ended_at, each.name.upper()) for each in self.circumstances[-10:]]
        shown += [(each.sent_at, each.ended_at, str(each)) for each in self.requests[-requests:]]
        return [f"{self.span(began_at, ended_at)} {text}" for began_at, ended_at, text in sorted(shown)]

    def span(self, began_at, ended_at):
        return f"{began_at - self.began_at:6.1f}-{ended_at - self.began_at:6.1f} s"
