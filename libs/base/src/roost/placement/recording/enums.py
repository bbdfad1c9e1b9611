"""The strings that recordings store for enum members. They are part of the file format and independent of Python names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Generic, TypeVar

from roost.cluster.worker_state import CacheResult, GpuSource, Liveness, ModelPhase
from roost.placement.decision import Action

E = TypeVar("E")


class EnumCodec(Generic[E]):
    """Convert between the members of one enum and their stored strings."""

    def __init__(self, members: Mapping[str, E]) -> None:
        self._members = dict(members)
        self._strings = {member: string for string, member in members.items()}

    def write(self, member: E) -> str:
        return self._strings[member]

    def read(self, stored: object) -> E:
        """Return the member. Raises ValueError for an unknown string."""
        if not isinstance(stored, str) or stored not in self._members:
            raise ValueError(f"{stored!r:.80} is not one of {', '.join(self._members)}")
        return self._members[stored]


ACTION: Final = EnumCodec({"serve": Action.SERVE, "cold_start": Action.COLD_START, "migrate": Action.MIGRATE})
CACHE_RESULT: Final = EnumCodec(
    {"hit": CacheResult.HIT, "cold_start": CacheResult.COLD_START, "join": CacheResult.JOIN, "refused": CacheResult.REFUSED}
)
GPU_SOURCE: Final = EnumCodec({"unknown": GpuSource.UNKNOWN, "nvml": GpuSource.NVML, "busy_slots": GpuSource.BUSY_SLOTS})
LIVENESS: Final = EnumCodec({"live": Liveness.LIVE, "suspect": Liveness.SUSPECT, "dead": Liveness.DEAD})
PHASE: Final = EnumCodec({"loading": ModelPhase.LOADING, "ready": ModelPhase.READY})
