"""Throttling repeated log lines."""

from roost.coordinator.worker_events import LogThrottle


def test_each_key_is_allowed_once_per_interval() -> None:
    throttle = LogThrottle(every_s=60.0)
    attempts = [("a", 0.0), ("a", 2.0), ("b", 3.0), ("a", 59.9), ("a", 60.0), ("a", 61.0), ("b", 63.0)]
    assert [throttle.allows(key, now) for key, now in attempts] == [True, False, True, False, True, False, True]


def test_unused_keys_are_forgotten() -> None:
    throttle = LogThrottle(every_s=60.0)
    for number in range(1_000):
        throttle.allows(f"worker-{number}", float(number))
    assert len(throttle) == 60
