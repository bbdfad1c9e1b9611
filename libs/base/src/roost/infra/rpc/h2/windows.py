"""The sizes of flow-control windows and buffers that the client and the server share."""

from typing import Final

STREAM_WINDOW_BYTES: Final = 64 * 1024  # unread bytes that a peer may send per call
CONNECTION_WINDOW_BYTES: Final = 2**31 - 1  # effectively unlimited, so that one slow call cannot block the others
UNSENT_BYTES: Final = 64 * 1024  # a call's writes block while more of its bytes than this are unsent
