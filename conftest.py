"""Settings for all tests. Hypothesis is seeded and has no deadline, so that no result depends on chance or machine speed."""

import atexit
import gc
import os
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# A shell starts background jobs with SIGINT ignored. Processes that the tests start and interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; unlike that setting, a handler is not inherited
    signal.signal(signal.SIGHUP, lambda *_: None)

settings.register_profile("seeded", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")
# Hypothesis also draws the constants of whichever modules are imported. A test's examples would depend on the tests that ran before it.
providers._get_local_constants = providers.Constants  # noqa: SLF001 - it has no setting for this

# Processes keep their state in the user's home by default. Each run of the tests gets a folder of its own instead.
_STATE = tempfile.TemporaryDirectory(prefix="roost-state-", ignore_cleanup_errors=True)
os.environ["XDG_STATE_HOME"] = _STATE.name
atexit.register(_STATE.cleanup)

# With any of these, Typer styles its output even in a pipe, and escape codes split the words that tests look for.
for _variable in ("GITHUB_ACTIONS", "FORCE_COLOR", "PY_COLORS"):
    os.environ.pop(_variable, None)

# httpcore2 fails on a timeout of years. Roost limits that itself, but tests and real servers also call the hub's library.
if float(os.environ.get("HF_HUB_ETAG_TIMEOUT") or 0) > 3600:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "3600"

# Parallel tests outnumber the cores. A model's threads would then spend most of their time waiting for each other.
if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ["OMP_THREAD_LIMIT"] = "1"

MARKS = re.compile(r"\bmark\.(slow|theory|containers)\b")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--marked", action="store_true", help="read only files that have slow, theory or containers tests")
    parser.addoption("--short-sweeps", action="store_true", help="run only a sample of the cases of each test that is marked as a sweep")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """With --short-sweeps, keep as many evenly spaced cases of each sweep as its mark says."""
    if not config.getoption("short_sweeps"):
        return
    sweeps: dict[tuple[str, int], list[pytest.Item]] = {}
    for item in items:
        if (mark := item.get_closest_marker("sweep")) is not None:
            sweeps.setdefault((item.nodeid.partition("[")[0], mark.args[0]), []).append(item)
    left_out: set[pytest.Item] = set()
    for (_, count), cases in sweeps.items():
        left_out |= set(cases) - {cases[at * len(cases) // count] for at in range(count)}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


gc.disable()  # collection creates almost no garbage


def pytest_configure(config: pytest.Config) -> None:
    """Ignore a false warning of Hypothesis. On newer Pythons, `gc.freeze` below hides the owner of its random generator from it."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed:hypothesis.errors.HypothesisWarning")


def pytest_collection_finish() -> None:
    """Exclude the collected modules and tests from garbage collection, because they live for the whole run."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)  # collect less often, as the services do
    gc.enable()


@pytest.fixture(scope="session", autouse=True)
def ignore_finalizers_at_the_recursion_limit() -> Iterator[None]:
    """Ignore a finalizer's RecursionError, which occurs if garbage collection starts while a test parses deeply nested input."""
    report = sys.unraisablehook
    sys.unraisablehook = lambda unraisable: None if unraisable.exc_type is RecursionError else report(unraisable)
    yield
    sys.unraisablehook = report


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With --marked, skip importing the test files that have no slow, theory or containers mark."""
    if config.getoption("marked") and collection_path.suffix == ".py" and collection_path.name.startswith("test_"):
        return MARKS.search(collection_path.read_text("utf-8")) is None or None
    return None
