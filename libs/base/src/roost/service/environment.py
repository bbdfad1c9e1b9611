"""What environment variables mean, however they were written, and which were meant for a program and are none of its settings.

Those would be passed over in silence. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from typing import Final

FAMILY: Final = "ROOST_"
PROGRAMS: Final = ("ROOST_COORDINATOR", "ROOST_WORKER", "ROOST_GOSSIP", "ROOST_GATEWAY")  # each one's variables begin with its name and _
LIKE: Final = 0.9  # how alike a name of nobody's must be to one of the program's: one letter in ten

# What Kubernetes tells every container of a Service: ROOST_WORKER_SERVICE_HOST, ROOST_WORKER_PORT_8001_TCP_ADDR, ...
_SERVICE_LINK: Final = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)")
LINK_VALUE: Final = re.compile(r"(tcp|udp|sctp)://")


def bare(value: str) -> str:
    """Without the quotes that `docker run --env-file` keeps, the line ends of Windows and those that `echo` puts into a secret."""
    value = value.strip()
    is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "\"'"
    return value[1:-1].strip() if is_quoted else value


def misspelt(environment: Mapping[str, str], prefix: str, known: Collection[str]) -> Iterator[tuple[str, str]]:
    """Each variable that sets nothing, with the nearest one of `known` that would, or nothing: those that begin with the program's own
    `prefix`, and those of no other program that are nearly such a one.
    """
    others = tuple(f"{program}_" for program in PROGRAMS if f"{program}_" != prefix)
    for name, value in sorted(environment.items()):
        is_linked = _SERVICE_LINK.fullmatch(name) or LINK_VALUE.match(value)
        if not name.startswith(FAMILY) or name in known or name.startswith(others) or name in PROGRAMS or is_linked:
            continue
        if name.startswith(prefix):
            rest = [each.removeprefix(prefix) for each in known if each.startswith(prefix)]
            nearest = get_close_matches(name.removeprefix(prefix), rest, n=1)
            yield name, "".join(prefix + each for each in nearest)
        elif nearest := get_close_matches(name, known, n=1, cutoff=LIKE):
            yield name, nearest[0]
