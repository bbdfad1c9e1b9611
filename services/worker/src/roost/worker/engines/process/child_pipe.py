"""The child's end of the pipe to the worker: frames arrive on stdin and leave on stdout. EOF on stdin means that the worker is gone."""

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
PIPE_BYTES: Final = 1024 * 1024  # Linux's unprivileged maximum; moves a large KV cache with fewer context switches


class Pipe:
    """A child process's message channel to the worker, over copies of stdin and stdout. Anything else written to stdout goes to stderr."""

    def __init__(self) -> None:
        self._input = os.dup(0)
        self._output = os.dup(1)
        if sys.platform == "linux":
            for end in (self._input, self._output):
                with contextlib.suppress(OSError):  # the user's pipe buffer quota is exhausted
                    fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        os.dup2(2, 1)
        self._reader = FrameReader()

    def receive(self, *, wait: bool) -> Iterator[Message]:
        """Yield the messages that have arrived, blocking for one if `wait` is set. Always finish a partly received frame.

        Raises EOFError if the worker is gone.
        """
        readable, _, _ = select.select([self._input], [], [], None if wait else 0)
        while readable or self._reader.has_partial_frame:
            received = os.read(self._input, READ_BYTES)
            if not received:
                raise EOFError
            yield from self._reader.feed(received)
            readable = []

    def first(self) -> Message:
        """Wait for the first message that the worker sends to this child process, and return it. Raises EOFError if the worker is gone."""
        while True:
            for message in self.receive(wait=True):
                return message

    def send(self, message: Message) -> None:
        """Write a message, blocking while the pipe is full. Raises BrokenPipeError if the worker is gone."""
        for piece in encode(message):
            rest = memoryview(piece)
            while rest:
                rest = rest[os.write(self._output, rest) :]
