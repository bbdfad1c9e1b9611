"""Read an HTTP request's deadline from its headers. If several headers set a deadline, the earliest applies.

`x-roost-timeout` always applies. The timeout headers that Envoy and the OpenAI and Anthropic SDKs add apply only to non-streamed
requests, because those timeouts may limit the wait for one chunk rather than for the whole stream.
"""

import math
import time
from collections.abc import Mapping
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import parse_duration
from roost.flow.config import MAX_ADMISSION_S
from roost.flow.flow import MIN_TIMEOUT_S
from roost.gateway.http.call import HttpCall

TIMEOUT_HEADER: Final = b"x-roost-timeout"
MAX_HEADER_TIMEOUT_S: Final = 86_400.0
_IMPLICIT_UNITS_S: Final[Mapping[bytes, float]] = {b"x-stainless-read-timeout": 1.0, b"x-envoy-expected-rq-timeout-ms": 0.001}


def time_left_s(call: HttpCall, *, is_stream: bool) -> float | None:
    """Return the seconds until the request's deadline, or None if it has none. Raises InvalidField for a bad `x-roost-timeout`."""
    timeout_s = math.inf
    for name, value in call.headers:
        if name == TIMEOUT_HEADER:
            seconds = parse_duration(value.decode("latin-1"), name.decode())
            if not 0 < seconds <= MAX_HEADER_TIMEOUT_S:
                got = value[:20].decode("latin-1")
                raise InvalidField(
                    name.decode(), f"must be seconds, above 0 and at most {MAX_HEADER_TIMEOUT_S:g}, such as 2.5 (got {got!r})"
                )
            timeout_s = min(timeout_s, seconds)
        elif not is_stream and name in _IMPLICIT_UNITS_S:
            seconds = _number(value) * _IMPLICIT_UNITS_S[name]
            if 0 < seconds < MAX_ADMISSION_S:  # the caller did not write this header, so an odd value or an SDK's default is ignored
                timeout_s = min(timeout_s, seconds)
    return None if timeout_s == math.inf else max(MIN_TIMEOUT_S, timeout_s - (time.monotonic() - call.received_at))


def _number(value: bytes) -> float:
    try:
        return float(value)
    except ValueError:
        return math.nan
