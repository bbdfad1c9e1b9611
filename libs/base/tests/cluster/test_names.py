"""Sanitizing names and untrusted text for display."""

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.names import MAX_COMPARED_NAMES, check_request_id, nearest_names, printable


def test_terminal_control_characters_are_escaped() -> None:
    family = "caf\u00e9\u00a0\U0001f468\u200d\U0001f469"  # a space that does not break, and two that are joined
    assert printable(f"\x1b]0;owned\x07 {family}\n\tend\x9b31m") == f"\ufffd]0;owned\ufffd {family}\n\tend\ufffd31m"


def test_a_request_id_can_be_printed() -> None:
    assert check_request_id("J\u00fcrgen 7") == "J\u00fcrgen 7"
    with pytest.raises(InvalidField, match="cannot be printed"):
        check_request_id("\x1b[31mred")


def test_a_misspelt_name_has_suggestions_and_megabytes_of_text_have_none() -> None:
    many = [f"family-{number}" for number in range(3 * MAX_COMPARED_NAMES)] + ["llama-7b"]
    assert nearest_names("lama-7b", many) == ("llama-7b",)
    assert nearest_names("llama-7b" * 1_000_000, many) == ()  # compared, it would take minutes
