"""Share one cluster snapshot among all console viewers, bridging the HTTP threads and the event loop.

The event loop only collects references. The refresh interval adapts so that rendering takes about 1% of the process's time, whatever the
cluster's size and the number of viewers. Without viewers, no work is done.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import CancelledError
from json import dumps
from typing import Final, TypeVar

from google.protobuf.json_format import MessageToDict

from roost.cluster.errors import NoCapacity, RoostError, ServerStopping
from roost.service.console.changes import RecentChanges, happened
from roost.service.console.snapshots import ConsoleSnapshot, ConsoleSource
from roost.service.console.view_model import Json, Scope, picture
from roost.service.scheduler.recorder import REST_S
from roost.v1 import scheduler_pb2

EVERY_S: Final = 1.0
RESTS: Final = 100  # the refresh interval is at least this many times the rendering time
MOST_HAPPENINGS: Final = 50
ANSWER_S: Final = 5.0
MOST_WATCHERS: Final = 32  # each viewer has a thread, and may have its own scope

T = TypeVar("T")


class Hub:
    """Caches snapshots and rendered frames behind one lock. Create it in the event loop of `source`; call it from other threads."""

    def __init__(self, source: ConsoleSource) -> None:
        self._source = source
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._watchers = 0
        self._closing = threading.Event()
        self._look: ConsoleSnapshot | None = None
        self._followed: ConsoleSnapshot | None = None  # the snapshot that the next one is diffed against
        self._looked_at = -EVERY_S
        self._every_s = EVERY_S
        self._worked_s = 0.0
        self._pictures: dict[tuple[Scope, bool], bytes] = {}
        self._happened: deque[RecentChanges] = deque(maxlen=MOST_HAPPENINGS)

    def watch(self, scope: Scope, *, with_requests: bool) -> Generator[bytes, None, None]:
        """Yield a JSON frame, or an error, at each refresh until the process stops. Close the generator to disconnect.

        `with_requests` includes the recent requests. Raises NoCapacity if there are too many viewers.
        """
        with self._lock:
            if self._watchers >= MOST_WATCHERS:
                raise NoCapacity(f"{MOST_WATCHERS} consoles are open already", EVERY_S)
            self._watchers += 1
        try:
            while not self._closing.is_set():
                try:
                    yield self.picture(scope, with_requests=with_requests)
                except RoostError as error:
                    yield dumps({"problem": str(error)}).encode()
                self._closing.wait(max(REST_S, self._looked_at + self._every_s - time.monotonic()))
        finally:
            with self._lock:
                self._watchers -= 1
                if not self._watchers:
                    self._followed = None  # do not report changes made while there was no viewer

    def picture(self, scope: Scope, *, with_requests: bool) -> bytes:
        """Return the current frame as JSON. Raises RoostError."""
        with self._lock:
            if time.monotonic() >= self._looked_at + self._every_s:
                self._look_again()
            if self._look is None:
                raise NoCapacity("the cluster state is unavailable", EVERY_S)
            look, key = self._look, (scope, with_requests)
            if key not in self._pictures:
                if len(self._pictures) >= MOST_WATCHERS:
                    raise NoCapacity(f"{MOST_WATCHERS} different worker ranges are already being watched", EVERY_S)
                self._pictures[key] = self._timed(lambda: self._drawn(look, scope, with_requests=with_requests))
            return self._pictures[key]

    def explain(self, request_id: str) -> bytes:
        """Return a request's recorded decisions as JSON. Raises RoostError."""
        records = self._asked(lambda: self._source.explain(request_id))()
        return dumps({"request_id": request_id, "decisions": [_record(record) for record in records]}).encode()

    def close(self) -> None:
        """End all viewers' streams."""
        self._closing.set()

    def _look_again(self) -> None:
        """Take a new snapshot. On RoostError there is no snapshot until the next refresh."""
        self._look = None
        self._pictures.clear()
        self._every_s, self._worked_s = max(EVERY_S, RESTS * self._worked_s), 0.0
        self._looked_at = time.monotonic()
        look = self._look = self._timed(self._asked(self._source.look))
        before, self._followed = self._followed, look
        if before is not None:
            self._happened.extend(self._timed(lambda: tuple(happened(before, look))))

    def _drawn(self, look: ConsoleSnapshot, scope: Scope, *, with_requests: bool) -> bytes:
        drawn = picture(look, scope, lambda: time.sleep(REST_S))
        drawn["happened"] = tuple(self._happened)
        drawn["told"] = tuple(look.told) if with_requests else 0
        return dumps(drawn, separators=(",", ":")).encode()

    def _timed(self, work: Callable[[], T]) -> T:
        began = time.thread_time()
        try:
            return work()
        finally:
            self._worked_s += time.thread_time() - began

    def _asked(self, ask: Callable[[], Coroutine[object, object, T]]) -> T:
        """Run a coroutine in the event loop and return its result. Raises RoostError, also on a timeout."""
        question = ask()
        try:
            answer = asyncio.run_coroutine_threadsafe(question, self._loop)
        except RuntimeError as error:  # the loop is closed
            question.close()
            raise ServerStopping("this process") from error
        try:
            return answer.result(ANSWER_S)
        except (TimeoutError, CancelledError) as error:
            answer.cancel()
            raise NoCapacity(f"the scheduler did not respond within {ANSWER_S:g} s", EVERY_S) from error


def _record(record: scheduler_pb2.DecisionRecord) -> Json:
    """Convert a decision record to JSON, without the prompt's prefix hashes."""
    told = MessageToDict(record, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    told["request"].pop("prefix_blocks")
    return told
