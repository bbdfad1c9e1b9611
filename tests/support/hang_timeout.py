"""Test timeouts. No result depends on machine speed: the machine may be 10 times slower or heavily loaded."""

HANG_TIMEOUT_S = 500.0  # what has not happened by then never will; pytest ends a test after 600 s
