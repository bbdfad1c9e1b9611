"""Frames between a worker and its model child."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.worker.engines.process.frames import BadFrame, decode, encode, get_int, get_str

VALUES = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()


@given(st.dictionaries(st.text(max_size=5), VALUES, max_size=4))
def test_a_message_is_one_line(message) -> None:
    assert encode(message).count(b"\n") == 1
    assert decode(encode(message)) == message


@pytest.mark.parametrize("junk", [b"GET / HTTP/1.1\r", b"[]", b"", b"\xff"])
def test_malformed_frames_are_rejected(junk: bytes) -> None:
    with pytest.raises(BadFrame):
        decode(junk)


def test_a_message_without_the_expected_value_is_rejected() -> None:
    with pytest.raises(BadFrame):
        get_str({"why": 3}, "why")
    with pytest.raises(BadFrame):
        get_int({}, "id")
