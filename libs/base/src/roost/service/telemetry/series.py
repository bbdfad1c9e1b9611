"""Lock-free counters and histograms for hot paths. The `collectors` module turns them into Prometheus samples at scrape time."""

from bisect import bisect_left


class CounterSeries:
    """One labelled series of a counter."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0

    def count(self) -> None:
        self.value += 1


class HistogramSeries:
    """One labelled series of a histogram: the count per bucket, and the sum of all values."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value
