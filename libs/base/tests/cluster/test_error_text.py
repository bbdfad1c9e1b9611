from roost.cluster.errors import message_of


def test_an_error_without_a_message_is_described_by_its_cause_or_type() -> None:
    silent, cause = OSError(), ValueError("wrong version number")
    assert message_of(cause) == "wrong version number"
    assert message_of(silent) == "OSError"
    silent.__cause__ = cause
    assert message_of(silent) == "wrong version number"
