"""Parse scheduler addresses: those of the coordinators (central schedulers) and of the sidecars (per-worker fallback schedulers)."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import InvalidField
from roost.flow.schedulers import SchedulerPool

DEFAULT_TARGET = "127.0.0.1:9000"
DEFAULT_SIDECAR = "127.0.0.1:7846"
SCHEME: Final = "roost://"
LOCAL_CLUSTER = f"{SCHEME}{DEFAULT_TARGET}/{DEFAULT_SIDECAR}"  # the local coordinator, with failover to the first local sidecar
MAX_TARGETS = 64  # each may cost one connection attempt before a call fails


@dataclass(frozen=True, slots=True)
class Target:
    """A server address. `host` has no brackets; `str()` gives the address to dial."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_target(text: str, field: str = "coordinator") -> Target:
    """Parse HOST:PORT or [IPv6]:PORT. Raises InvalidField."""
    host, colon, port = text.strip().rpartition(":")
    if not colon or not host or not port:
        raise InvalidField(field, f"must be HOST:PORT, such as {DEFAULT_TARGET} (got {text!r})")
    if not (port.isascii() and port.isdecimal()) or len(port) > 5 or not 1 <= int(port) <= 65535:
        raise InvalidField(field, f"must end with a port from 1 to 65535 (got {text!r})")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise InvalidField(field, f"must be HOST:PORT, or [ADDRESS]:PORT for IPv6 (got {text!r})")
    if not host or any(character.isspace() or character in "/[]@?#" for character in host):
        raise InvalidField(field, f"must be HOST:PORT without a scheme or path (got {text!r})")
    return Target(host, int(port))


def parse_targets(texts: Sequence[str] | str) -> tuple[Target, ...]:
    """Parse addresses separated by commas or spaces, dropping duplicates. Raises InvalidField."""
    joined = texts if isinstance(texts, str) else " ".join(texts)
    targets = tuple(dict.fromkeys(parse_target(text) for text in joined.replace(",", " ").split()))
    if not targets:
        raise InvalidField("coordinator", f"is empty; give HOST:PORT, such as {DEFAULT_TARGET}")
    if len(targets) > MAX_TARGETS:
        raise InvalidField("coordinator", f"names {len(targets)} addresses; at most {MAX_TARGETS} are allowed")
    return targets


def parse_schedulers(texts: Sequence[str] | str) -> SchedulerPool[Target]:
    """Parse scheduler addresses, plain or as `roost://COORDINATORS/SIDECARS` URLs. Raises InvalidField.

    A URL has 2 comma-separated lists: the central schedulers, then the per-worker fallback schedulers.
    """
    coordinators: list[str] = []
    sidecars: list[str] = []
    for text in (texts if isinstance(texts, str) else " ".join(texts)).split():
        first, _, second = text.removeprefix(SCHEME).partition("/") if text.startswith(SCHEME) else (text, "", "")
        coordinators.append(first)
        sidecars.append(second)
    if not any(sidecars):
        return SchedulerPool(parse_targets(coordinators))
    return SchedulerPool(parse_targets(coordinators) if any(coordinators) else (), parse_targets(sidecars))
