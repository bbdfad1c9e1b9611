"""What a connection has for libnghttp2 of one stream after the other: to tell it of each message alone costs a twentieth of a decision.

State: the messages for the stream that answered last, and the room that the stream that was read last gets back. Invariant: after
`hand_over` nothing is held, so whoever sends, ends a stream or asks how much of one waits, calls that first.
"""

from __future__ import annotations

import ngh2


class Batching:
    """A stream may be closed without our having heard of it yet: what is for that one is dropped."""

    def __init__(self, h2: ngh2.Connection) -> None:
        self._h2 = h2
        self._messages: list[bytes] = []
        self._messages_for = 0
        self._room = 0
        self._room_for = 0

    def send(self, stream_id: int, data: bytes) -> None:
        """Behind all that the stream was given before."""
        if stream_id != self._messages_for:
            self._send()
            self._messages_for = stream_id
        self._messages.append(data)

    def give_room(self, stream_id: int, size: int) -> None:
        """The peer may send that many bytes more."""
        if stream_id != self._room_for:
            self._give_room()
            self._room_for = stream_id
        self._room += size

    def hand_over(self) -> None:
        """All that is held."""
        self._send()
        self._give_room()

    def _send(self) -> None:
        if self._messages:
            data = b"".join(self._messages)
            self._messages.clear()
            try:
                self._h2.send_data(self._messages_for, data)
            except ngh2.NGH2Error:
                return

    def _give_room(self) -> None:
        if self._room:
            size, self._room = self._room, 0
            try:
                self._h2.acknowledge_received_data(size, self._room_for)
            except ngh2.NGH2Error:
                return
