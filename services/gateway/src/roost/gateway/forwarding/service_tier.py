"""Say in the response to a background request that it ran as "flex", as OpenAI's API does. No IO."""

import re
from typing import Final

_EVENT_START: Final = re.compile(rb'^data: ?\{(?=")', re.MULTILINE)
_BODY_START: Final = re.compile(rb'\A\s*\{(?=\s*")')
_FIELD: Final = rb'\g<0>"service_tier":"flex",'  # it comes first, so that a server's own value replaces it


def with_flex_tier(data: bytes, *, is_stream: bool) -> bytes:
    """Add the field to each of a stream's whole events, or to the start of a JSON response."""
    return (_EVENT_START if is_stream else _BODY_START).sub(_FIELD, data)
