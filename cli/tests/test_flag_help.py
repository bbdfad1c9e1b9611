"""The help shows no value for an option that takes none."""

import pytest
from typer.testing import CliRunner

from roost.cli.app import build_app


@pytest.mark.parametrize("command", ["serve", "models", "models add"])
def test_no_flag_is_shown_with_a_type(command):
    words = command.split()
    shown = CliRunner().invoke(build_app(words[0]), [*words, "--help"]).output
    assert "--help" in shown
    assert "bool" not in shown
