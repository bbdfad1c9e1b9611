"""Protocol event counters for metrics. Dropped packets are counted, never logged."""

from collections.abc import Mapping
from types import MappingProxyType


class Counters:
    """Monotonic counters by name. Names come from the code, never from the network."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def count(self, name: str, by: int = 1) -> None:
        self._counts[name] = self._counts.get(name, 0) + by

    def __getitem__(self, name: str) -> int:
        return self._counts.get(name, 0)

    @property
    def all(self) -> Mapping[str, int]:
        return MappingProxyType(self._counts)
