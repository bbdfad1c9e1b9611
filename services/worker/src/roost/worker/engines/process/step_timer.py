"""Time the consecutive steps of a load or an unload, for its line in the log."""

import time


class StepTimer:
    """`seconds` has each step that has ended, in order. A step begins when the previous one ends."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._began_at = time.monotonic()

    def end(self, step: str) -> None:
        """Record that a step has ended now."""
        now = time.monotonic()
        self.seconds[step] = round(now - self._began_at, 3)
        self._began_at = now

    def end_with_parts(self, step: str, parts: dict[str, float]) -> None:
        """End a step whose last `parts` another process has timed. The step keeps the time before them."""
        self.end(step)
        self.seconds[step] = round(max(0.0, self.seconds[step] - sum(parts.values())), 3)
        self.seconds |= parts
