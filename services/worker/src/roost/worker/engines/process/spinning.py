"""Keep the threads of busy models from spinning on each other's cores. No IO.

By default, an OpenMP thread spins for milliseconds while it waits for the others. If another model has taken the core of one of them, that
wastes whole time slices: 2 busy models on 2 cores ran 20 times slower. Sleeping at once cures that, but costs a lone model a fifth of its
decode speed. A spin of some tens of microseconds covers the usual wait between two operations, and serves both cases.
"""

from collections.abc import Mapping
from typing import Final

_SHORT_SPIN: Final = {"OMP_WAIT_POLICY": "passive", "GOMP_SPINCOUNT": "1000", "KMP_BLOCKTIME": "50us"}  # any runtime; GNU's; LLVM's


def with_short_spin(environment: Mapping[str, str]) -> dict[str, str]:
    """Add the variables for a short spin to a model process's environment, unless that already says how threads wait."""
    return {**environment} if environment.keys() & _SHORT_SPIN.keys() else {**_SHORT_SPIN, **environment}
