"""Apply `dimensions` to an embedding, for a server that ignores the field. No IO."""

import math
from collections.abc import Sequence

from roost.cluster.errors import InvalidField


def shortened(vector: Sequence[float], dimensions: int) -> list[float]:
    """Return the first `dimensions` numbers, scaled to length 1. Raises InvalidField if the vector has fewer."""
    if dimensions > len(vector):
        raise InvalidField("dimensions", f"must be at most {len(vector)}, the size of this model's vectors (got {dimensions})")
    start = vector[:dimensions]
    length = math.hypot(*start) or 1.0
    return [number / length for number in start]
