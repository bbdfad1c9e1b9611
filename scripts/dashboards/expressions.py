"""PromQL helpers for dashboard panels. Rates use Grafana's rate interval, and ratios and quantiles are guarded against empty data.

`$cluster`, `$job`, `$instance` and `$model` are dashboard variables. Each defaults to ".*", which also matches a missing label.
"""

from typing import Final

FILTERS: Final = 'cluster=~"$cluster", job=~"$job", instance=~"$instance"'
MODEL_FILTERS: Final = f'{FILTERS}, model=~"$model"'
WINDOW: Final = "$__rate_interval"
FAILED: Final = 'result!~"ok|cancelled|invalid_field|not_allowed|not_identified|not_served_here|quota_exceeded|tenant_limit|unknown_model"'
TARGET: Final = ("job", "instance")
NOW: Final = "2m"  # the window of the overview's first row, and of the console
QUIET_NOW: Final = "5m"  # if that has no request


def selector(metric: str, where: str = "", *, filters: str = FILTERS) -> str:
    """Return a selector for `metric`, filtered by the dashboard variables and the extra matchers in `where`."""
    return f"{metric}{{{', '.join(filter(None, (where, filters)))}}}"


def total(metric: str, *by: str, where: str = "", filters: str = FILTERS) -> str:
    """Return a query for the sum of a gauge, grouped by the labels in `by`."""
    return f"{_by('sum', by)}({selector(metric, where, filters=filters)})"


def maximum(metric: str, *by: str, where: str = "", filters: str = FILTERS) -> str:
    """Return a query for the maximum of a gauge that several processes report."""
    return f"{_by('max', by)}({selector(metric, where, filters=filters)})"


def rate(counter: str, *by: str, where: str = "", filters: str = FILTERS, over: str = WINDOW) -> str:
    """Return a query for a counter's per-second rate."""
    series = selector(counter, where, filters=filters)
    seconds = f"scalar(sum_over_time(vector(5)[{over}:5s]))"  # Prometheus 2 cannot divide by a duration
    return f"{_by('sum', by)}({_new(series, over)} / {seconds} or rate({series}[{over}]))"


def increase(counter: str, *by: str, where: str = "", filters: str = FILTERS, over: str = WINDOW) -> str:
    """Return a query for a counter's rise."""
    series = selector(counter, where, filters=filters)
    return f"{_by('sum', by)}({_new(series, over)} or increase({series}[{over}]))"


def _new(series: str, over: str) -> str:
    """Select the series that began in the window. Prometheus's own functions lose what they had at their first scrape.

    A missed scrape makes no series new, and neither does the first scrape of a process that has long been running.
    """
    is_watched = f"roost_build_info offset {over} or process_start_time_seconds > time() - 600"
    unbroken = f"last_over_time({series}[{over}]) and resets({series}[{over}]) == 0"  # `increase` handles a restart
    return f"(({unbroken} unless last_over_time({series}[10m] offset {over})) and on ({', '.join(TARGET)}) ({is_watched}))"


def nonzero_rate(counter: str, *by: str, where: str = "", filters: str = FILTERS) -> str:
    """Return a rate query that hides counters which are still 0."""
    return f"{rate(counter, *by, where=where, filters=filters)} and {total(counter, *by, where=where, filters=filters)} > 0"


def quantile(share: float, histogram: str, *by: str, where: str = "", filters: str = FILTERS, over: str = WINDOW) -> str:
    """Return a query for a histogram quantile. It gives no data instead of NaN when there are no samples."""
    return f"histogram_quantile({share:g}, {increase(f'{histogram}_bucket', *by, 'le', where=where, filters=filters, over=over)}) >= 0"


def mean(histogram: str, *by: str, filters: str = FILTERS, over: str = WINDOW) -> str:
    """Return a query for a histogram's mean."""
    part, whole = (increase(f"{histogram}_{suffix}", *by, filters=filters, over=over) for suffix in ("sum", "count"))
    return f"{part} / ({whole} > 0)"


def share(part: str, whole: str) -> str:
    """Return a query for part / whole: 0 if the part is missing, no data if the whole is 0. Both must have the same labels."""
    return f"(({part}) or 0 * {whole}) / ({whole} > 0)"


def labelled(query: str, name: str, value: str) -> str:
    """Give each of a query's series a label."""
    return f'label_replace({query}, "{name}", "{value}", "", "")'


def named(query: str, *by: str) -> str:
    """Replace the TARGET labels of a query's series by `worker`, the name in Roost."""
    own = maximum("roost_worker_info", *TARGET, "worker")
    on = f"on ({', '.join(TARGET)})"
    return f"{_by('max', ('worker', *by))}(({query}) * {on} group_left (worker) ({own}))"


def _by(aggregation: str, labels: tuple[str, ...]) -> str:
    return f"{aggregation} by ({', '.join(labels)}) " if labels else aggregation
