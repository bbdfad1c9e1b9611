"""What the help of the commands shows, and needs."""

import os
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from roost.cli.app import build_app


@pytest.mark.parametrize("command", ["serve", "models", "models add"])
def test_no_flag_is_shown_with_a_type(command):
    words = command.split()
    shown = CliRunner().invoke(build_app(words[0]), [*words, "--help"]).output
    assert "--help" in shown
    assert "bool" not in shown


@pytest.mark.parametrize("command", ["simulate", "experiment"])
def test_the_simulators_help_needs_no_plotting_library(command, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules.update(matplotlib=None, scipy=None)")
    words = [sys.executable, "-m", "roost.cli", command]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert "--json" in subprocess.run([*words, "--help"], env=environment, capture_output=True, text=True, check=True).stdout
    assert "[sim]" in subprocess.run(words, env=environment, capture_output=True, text=True, check=False).stderr
