"""Normalize environment variable values, and detect misspelt variable names, which would otherwise be ignored silently. No IO."""

import re
from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from typing import Final

COMMON_PREFIX: Final = "ROOST_"
# each program's variables start with its name and `_`
PROGRAMS: Final = ("ROOST_COORDINATOR", "ROOST_WORKER", "ROOST_GOSSIP", "ROOST_GATEWAY")
MIN_SIMILARITY: Final = 0.9  # minimum similarity for suggesting a variable that has no program's prefix: 1 wrong letter in 10

# Service links that Kubernetes injects into every container: ROOST_WORKER_SERVICE_HOST, ROOST_WORKER_PORT_8001_TCP_ADDR, ...
_SERVICE_LINK: Final = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)")
LINK_VALUE: Final = re.compile(r"(tcp|udp|sctp)://")


def strip_quotes(value: str) -> str:
    """Strip whitespace (such as CRLF, or a newline from `echo`) and the quotes that `docker run --env-file` keeps."""
    value = value.strip()
    is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"
    return value[1:-1].strip() if is_quoted else value


def find_misspelt(environment: Mapping[str, str], prefix: str, known: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each unknown variable with the closest name in `known`, or with an empty string if none is close.

    A variable is reported if it starts with `prefix`, or if it belongs to no other program and nearly matches a known name.
    """
    others = tuple(f"{program}_" for program in PROGRAMS if f"{program}_" != prefix)
    for name, value in sorted(environment.items()):
        is_linked = _SERVICE_LINK.fullmatch(name) or LINK_VALUE.match(value)
        if not name.startswith(COMMON_PREFIX) or name in known or name.startswith(others) or name in PROGRAMS or is_linked:
            continue
        if name.startswith(prefix):
            rest = [each.removeprefix(prefix) for each in known if each.startswith(prefix)]
            nearest = get_close_matches(name.removeprefix(prefix), rest, n=1)
            yield name, "".join(prefix + each for each in nearest)
        elif nearest := get_close_matches(name, known, n=1, cutoff=MIN_SIMILARITY):
            yield name, nearest[0]
