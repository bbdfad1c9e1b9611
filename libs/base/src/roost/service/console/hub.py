"""Between the threads that serve the page and the event loop that knows: one look for everybody, as seldom as it must be.

State, behind one lock: the last look, the pictures made of it, and the last MOST_HAPPENINGS happenings. Invariants: the event loop is asked
for references alone, and what is made of them takes about a hundredth of the process's time, however large the cluster is and however many
watch; nothing is done while nobody does.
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
RESTS: Final = 100  # times as long as it works
MOST_HAPPENINGS: Final = 50
ANSWER_S: Final = 5.0
MOST_WATCHERS: Final = 32  # each has a thread, and may look at another part

T = TypeVar("T")


class Hub:
    """Must be made in the event loop that `source` is called in. Its other methods are called from any other thread."""

    def __init__(self, source: ConsoleSource) -> None:
        self._source = source
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._watchers = 0
        self._closing = threading.Event()
        self._look: ConsoleSnapshot | None = None
        self._followed: ConsoleSnapshot | None = None  # the look that the next one's news are told against
        self._looked_at = -EVERY_S
        self._every_s = EVERY_S
        self._worked_s = 0.0
        self._pictures: dict[tuple[Scope, bool], bytes] = {}
        self._happened: deque[RecentChanges] = deque(maxlen=MOST_HAPPENINGS)

    def watch(self, scope: Scope, *, with_requests: bool) -> Generator[bytes, None, None]:
        """A picture now and each time there is a new one, until the process stops; or why there is none.

        `with_requests`: also who asked for what. Raises NoCapacity. Close it to leave.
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
                    self._followed = None  # what changes while nobody watches is no news

    def picture(self, scope: Scope, *, with_requests: bool) -> bytes:
        """JSON. Raises RoostError."""
        with self._lock:
            if time.monotonic() >= self._looked_at + self._every_s:
                self._look_again()
            if self._look is None:
                raise NoCapacity("the cluster could not be looked at", EVERY_S)
            look, key = self._look, (scope, with_requests)
            if key not in self._pictures:
                if len(self._pictures) >= MOST_WATCHERS:
                    raise NoCapacity(f"{MOST_WATCHERS} parts of the cluster are watched already", EVERY_S)
                self._pictures[key] = self._timed(lambda: self._drawn(look, scope, with_requests=with_requests))
            return self._pictures[key]

    def explain(self, request_id: str) -> bytes:
        """JSON: every decision on that request that is remembered. Raises RoostError."""
        records = self._asked(lambda: self._source.explain(request_id))()
        return dumps({"request_id": request_id, "decisions": [_record(record) for record in records]}).encode()

    def close(self) -> None:
        """Whoever watches is sent away."""
        self._closing.set()

    def _look_again(self) -> None:
        """Raises RoostError, and then nothing is shown until the next time."""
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
        """What the event loop answers. Raises RoostError, also where it does not."""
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
            raise NoCapacity(f"whoever knows the cluster has not answered within {ANSWER_S:g} s", EVERY_S) from error


def _record(record: scheduler_pb2.DecisionRecord) -> Json:
    """As on the wire, but for what is made of the prompt."""
    told = MessageToDict(record, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    told["request"].pop("prefix_blocks")
    return told
