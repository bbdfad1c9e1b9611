from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

from roost.service.telemetry.collectors import FastCounter, FastHistogram
from roost.service.telemetry.metrics import ServiceMetrics  # turns the `_created` series off, as every service does

BOUNDS = (0.001, 0.01, 0.1, 1.0)


@given(st.lists(st.tuples(st.sampled_from("ab"), st.floats(0, 2)), max_size=30))
def test_the_exposition_matches_prometheus_client(events: list[tuple[str, float]]) -> None:
    ServiceMetrics("service", CollectorRegistry())
    ours, theirs = CollectorRegistry(), CollectorRegistry()
    counter = FastCounter("roost_events", "Events.", ["kind"], ours)
    seconds = FastHistogram("roost_seconds", "Time.", ours, bounds=BOUNDS, labels=["kind"])
    expected_counter = Counter("roost_events", "Events.", ["kind"], registry=theirs)
    expected_seconds = Histogram("roost_seconds", "Time.", ["kind"], registry=theirs, buckets=BOUNDS)
    for kind, value in events:
        counter.series(kind).count()
        seconds.series(kind).observe(value)
        expected_counter.labels(kind).inc()
        expected_seconds.labels(kind).observe(value)
    assert generate_latest(ours) == generate_latest(theirs)


def test_label_values_may_be_shown_before_anything_is_counted() -> None:
    registry = CollectorRegistry()
    FastCounter("roost_events", "Events.", ["kind"], registry).series("a")
    assert registry.get_sample_value("roost_events_total", {"kind": "a"}) == 0


def test_a_histogram_without_labels_is_shown_from_the_start() -> None:
    registry = CollectorRegistry()
    FastHistogram("roost_seconds", "Time.", registry, bounds=BOUNDS).series()
    assert registry.get_sample_value("roost_seconds_count") == 0
