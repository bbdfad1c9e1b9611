"""Describe the machines that hold the GPUs. Roost and its rivals get the same."""

import math
from typing import Final, NamedTuple

from roost.sim import Physics, SleepMode

RAM_PER_GPU_BYTE: Final = 1.9  # 150 GB beside 80 GB


class Machines(NamedTuple):
    """`most_gpus` are in one machine, with `ram_bytes` for each; 0 follows the card. The rest is as in `SleepMode`."""

    most_gpus: int = 8
    ram_bytes: int = 0
    physics: Physics = Physics()
    sleeps: bool = True
    writes_weights: bool = True
    parks: bool = True
    moves: bool = False

    def split(self, gpus: int) -> list[int]:
        """Divide GPUs evenly between as few machines as hold them."""
        count = math.ceil(gpus / self.most_gpus)
        return [(gpus + number) // count for number in range(count)]

    def mode(self, gpus: int, card_bytes: int) -> SleepMode:
        """Return how the servers of a machine with these GPUs sleep."""
        ram_bytes = gpus * (self.ram_bytes or round(RAM_PER_GPU_BYTE * card_bytes))
        return SleepMode(ram_bytes, self.physics, self.writes_weights, self.parks, self.moves)
