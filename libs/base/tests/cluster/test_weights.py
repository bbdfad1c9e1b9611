"""Which weights a name stands for, and when copies of that record agree."""

import itertools

import pytest

from roost.cluster.models.weights import LocalWeights, WeightsId, WeightsRecord, WeightsVerdict, judge
from roost.infra.weights_ledger import WeightsLedger

OLD, NEW = WeightsId("old"), WeightsId("new")
RECORD = WeightsRecord("m", 1, 100.0, "w1", "entry", *OLD, place="shared")


@pytest.mark.parametrize(
    ("one", "other", "differ"),
    [
        (WeightsId("a"), WeightsId("b"), True),
        (WeightsId("a", "repo@1"), WeightsId("b", "repo@1"), False),  # converted on two machines
        (WeightsId("a", "repo@1"), WeightsId("a", "repo@2"), False),  # a commit that left the weights alone
        (WeightsId("a", "q4:x q4:repo@1"), WeightsId("b", "q4:y q4:repo@1"), False),
        (WeightsId("", "repo@1"), WeightsId("b", "repo@2"), True),
        (WeightsId("", "repo@1"), WeightsId("b"), False),
    ],
)
def test_weights_differ_only_if_all_that_can_be_compared_differs(one, other, differ):
    assert one.differ_from(other) == other.differ_from(one) == differ


@pytest.mark.parametrize(
    ("entry", "before", "is_clusters_entry", "place", "verdict"),
    [
        ("entry", LocalWeights("entry"), True, "own", WeightsVerdict.LEAVE_OUT),  # a new worker's file
        ("entry", LocalWeights("entry", OLD), True, "", WeightsVerdict.LEAVE_OUT),  # a new download
        ("entry", LocalWeights("entry", OLD), False, "own", WeightsVerdict.RECORD),  # a replaced file
        ("entry", LocalWeights("entry", WeightsId("third")), False, "own", WeightsVerdict.LEAVE_OUT),
        ("entry", LocalWeights("entry"), False, "shared", WeightsVerdict.RECORD),  # replaced in a folder that workers share
        ("its own", LocalWeights("its own"), False, "shared", WeightsVerdict.LEAVE_OUT),
        ("edited", LocalWeights("entry"), False, "", WeightsVerdict.RECORD),
        ("edited", LocalWeights("edited"), True, "", WeightsVerdict.RECORD),
        ("its own", LocalWeights("its own", NEW), False, "own", WeightsVerdict.LEAVE_OUT),
    ],
)
def test_only_the_user_moves_a_name_to_other_weights(entry, before, is_clusters_entry, place, verdict):
    assert judge(RECORD, LocalWeights(entry, NEW), before, is_clusters_entry=is_clusters_entry, place=place) is verdict


async def test_copies_agree_whatever_the_order_and_a_late_proposal_loses(tmp_path):
    moved = RECORD._replace(generation=2, fixed_at=300.0, digest="new")
    malformed = RECORD._replace(generation=9, commit="../../etc")
    digests = set()
    for order in itertools.permutations([RECORD, moved, moved._replace(fixed_at=400.0, digest="later"), malformed]):
        ledger = WeightsLedger(None)
        await ledger.merge([*order, moved._replace(fixed_at=0.0, digest="proposed")])
        assert ledger.records == {"m": moved}
        digests.add(ledger.digest)
    await WeightsLedger(tmp_path / "weights.json").merge([moved])
    assert digests == {WeightsLedger(tmp_path / "weights.json").digest}
