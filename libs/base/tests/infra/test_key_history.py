"""A follower sees from a snapshot's keys that its database has been rolled back."""

import pytest

from roost.infra.config.key_history import KeyHistory
from roost.v1.admin_pb2 import ConfigEntry


def keys(*revisions, details="first"):
    return [ConfigEntry(kind="key", name="ada", details_json=details, revision=each) for each in revisions]


@pytest.mark.parametrize(
    ("snapshots", "offered", "is_undone"),
    [
        pytest.param([keys(2)], keys(2), False, id="unchanged"),
        pytest.param([keys(2)], keys(6), False, id="edited"),
        pytest.param([keys(2), keys(0)], keys(2), False, id="a coordinator without revisions in between"),
        pytest.param([keys(2), []], keys(6, details="second"), False, id="a new key with a revoked key's name"),
        pytest.param([keys(2), keys(4)], keys(2), True, id="an edit is undone"),
        pytest.param([keys(2), []], keys(2), True, id="revived"),
        pytest.param([keys(2), [], []], keys(6), True, id="revived and edited"),
    ],
)
def test_only_a_rollback_undoes_the_history(snapshots, offered, is_undone):
    history = KeyHistory()
    for entries in snapshots:
        history = history.followed_by(entries)
    assert history.is_undone_by(offered, 5) == is_undone


def test_a_revoked_key_of_a_restored_database_is_unusable_and_no_sign_of_a_rollback():
    history = KeyHistory(keys(2)).followed_by([]).replaced_by(keys(2))
    assert not history.without_revoked(keys(2))
    assert not history.is_undone_by(keys(2), 5)
    assert KeyHistory(keys(2)).replaced_by([]).replaced_by(keys(2)).without_revoked(keys(2)) == keys(2)
