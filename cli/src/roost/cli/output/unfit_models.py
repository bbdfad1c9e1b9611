"""Name the user's models that no worker has the memory for, for a ready message."""

from collections.abc import Sequence
from typing import Final

from roost.client.results import ModelSnapshot
from roost.cluster.names import printable

MAX_LINES: Final = 5


def unfit_model_lines(models: Sequence[ModelSnapshot]) -> list[str]:
    """Return a warning for each such model, with its remedy."""
    own = [each.model for each in models if not (each.model.is_builtin or each.model.base or each.ready_on)]
    unfit = [model for model in own if model.why_too_large]
    lines = [printable(f"Warning: {model.why_too_large}.") for model in unfit[:MAX_LINES]]
    if len(unfit) > MAX_LINES:
        lines.append(f"Warning: {len(unfit) - MAX_LINES} more models are too large; `roost doctor` lists them all.")
    return lines
