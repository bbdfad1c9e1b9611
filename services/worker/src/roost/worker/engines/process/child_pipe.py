"""The child's end of the pipe to the worker: frames arrive on stdin and leave on stdout. EOF on stdin means that the worker is gone."""

import os

from roost.worker.engines.process.frames import Message, decode, encode


class Pipe:
    """A child process's message channel to the worker, over copies of stdin and stdout. Anything else written to stdout goes to stderr."""

    def __init__(self) -> None:
        self._input = os.fdopen(os.dup(0), "rb")
        self._output = os.fdopen(os.dup(1), "wb")
        os.dup2(2, 1)

    def receive(self) -> Message:
        """Wait for the worker's next message. Raises EOFError if the worker is gone."""
        line = self._input.readline()
        if not line.endswith(b"\n"):
            raise EOFError
        return decode(line)

    def send(self, message: Message) -> None:
        """Write a message, blocking while the pipe is full. Raises BrokenPipeError if the worker is gone."""
        self._output.write(encode(message))
        self._output.flush()
