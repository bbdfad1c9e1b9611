"""`roost models history` gives a restart's cause as one phrase."""

import pytest

from roost.cli.subcommands.records import ModelEvent, _why


@pytest.mark.parametrize(("detail", "expected"), [("to move it", "restarted to move it"), ("it grew", "restarted because it grew")])
def test_a_restart_has_a_purpose_or_a_cause(detail, expected):
    assert _why(ModelEvent(event="unloaded", reason="restarted", detail=detail)) == expected
