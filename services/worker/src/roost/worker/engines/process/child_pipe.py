"""The child's end of the pipe to its worker: frames in from stdin, frames out to stdout. The end of stdin is the death of the worker."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import sys
from collections.abc import Iterator
from typing import Final

from roost.worker.engines.process.frames import FrameReader, Message, encode

READ_BYTES: Final = 1024 * 1024
PIPE_BYTES: Final = 1024 * 1024  # as much as Linux lets anybody have: a state of megabytes takes a few turns of both sides, not dozens


class Pipe:
    """Frames over two file descriptors, which it keeps apart from what libraries print."""

    def __init__(self) -> None:
        self._input = os.dup(0)
        self._output = os.dup(1)
        if sys.platform == "linux":
            for end in (self._input, self._output):
                with contextlib.suppress(OSError):  # the system's user has no more to spare
                    fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        os.dup2(2, 1)
        self._reader = FrameReader()

    def receive(self, *, wait: bool) -> Iterator[Message]:
        """What has arrived; waits for something if told to, and for the rest of what has begun: the worker is writing it.

        Raises EOFError when the worker is gone.
        """
        readable, _, _ = select.select([self._input], [], [], None if wait else 0)
        while readable or self._reader.has_part:
            received = os.read(self._input, READ_BYTES)
            if not received:
                raise EOFError
            yield from self._reader.feed(received)
            readable = []

    def first(self) -> Message:
        """The first message. Raises EOFError when the worker is gone."""
        while True:
            for message in self.receive(wait=True):
                return message

    def send(self, message: Message) -> None:
        """Waits while the worker does not read. Raises BrokenPipeError when it is gone."""
        for piece in encode(message):
            rest = memoryview(piece)
            while rest:
                rest = rest[os.write(self._output, rest) :]
