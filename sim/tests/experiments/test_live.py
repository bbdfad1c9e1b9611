"""A run on real processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from hang_timeout import HANG_TIMEOUT_S
from typer.testing import CliRunner

from roost.lab.experiments.command import experiment
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP, HYBRID, RunSpec, Setup, TimedFault
from roost.lab.experiments.runners.live import CannotRun, run_measured
from roost.sim.summary import summarize

pytestmark = pytest.mark.slow
SETUP = Setup(workers=2, models=3, rate=5.0, duration_s=6.0, slots=2)


@pytest.mark.parametrize("plane", [pytest.param(CENTRAL, marks=pytest.mark.theory), GOSSIP])
@pytest.mark.sweep(1)
async def test_every_request_of_the_spec_is_sent_and_served(plane: str) -> None:
    spec = RunSpec(plane, SETUP, 1)
    record, delays = await run_measured(spec)
    assert [request.model for request in record.requests] == [request.model for request in spec.requests()]
    found = summarize(record)
    assert found.success_rate == 1.0
    assert 0.0 < found.hit_rate < 1.0
    assert found.ttft_p50_s > 0.0
    assert {sample.worker for sample in record.samples} == set(SETUP.worker_names)
    assert delays.ask_s > 0.0


async def test_a_fault_is_injected_and_recorded() -> None:
    record, _ = await run_measured(RunSpec(CENTRAL, SETUP, 1, (TimedFault(2.0, "worker-2", 1.0),)))
    assert [what for _, what in record.events] == ["worker-2 killed", "worker-2 restarted"]
    assert record.events[0][0] >= 2.0
    assert sum(request.is_served for request in record.requests) >= len(record.requests) - 4, "what ran there is lost, the rest is not"


async def test_an_unrunnable_spec_is_rejected() -> None:
    with pytest.raises(CannotRun, match="hybrid"):
        await run_measured(RunSpec(HYBRID, SETUP, 1))


def test_the_command_rejects_a_policy_that_does_not_exist() -> None:
    app = typer.Typer()
    app.command()(experiment)
    done = CliRunner().invoke(app, ["3", "--policy", "best"])
    assert done.exit_code == 2
    assert "expected-wait" in done.stderr


@pytest.mark.theory
@pytest.mark.sweep(0)
def test_the_command_writes_a_report_and_prints_its_findings(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "roost.lab.experiments", "3", "--quick", "--out", str(tmp_path), "--json"],
        capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT_S,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["experiments"][0]["number"] == 3
    assert (tmp_path / "3-evenness/report.md").is_file()
    assert "runs" in done.stderr, "progress"
