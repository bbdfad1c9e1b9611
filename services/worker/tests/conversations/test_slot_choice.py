"""Which slot a request gets."""

from hypothesis import given
from hypothesis import strategies as st

from roost.worker.conversations.matching import EMPTY, Conversation, Owner, SlotContent, choose_slot, common_prefix_length

ME = Owner("m", "f", "")
SYSTEM = b"system " * 1000


def holding(text, owner=ME, **flags):
    return SlotContent(Conversation(owner, text, len(text) // 4, len(text) // 4 + 10), **flags)


def choose(text, *contents, saved_tokens=0, can_save=True):
    return choose_slot(dict(enumerate(contents)), ME, text, saved_tokens, can_save=can_save)


def test_a_later_turn_returns_to_its_slot_however_long_its_new_message_is():
    contents = EMPTY, holding(SYSTEM + b"cats]"), holding(SYSTEM + b"dogs]")
    assert choose(SYSTEM + b"dogs, and hens]", *contents).number == 2
    assert choose(SYSTEM + b"cats," + 20 * SYSTEM, *contents).number == 1


def test_a_short_side_request_leaves_long_conversations_alone():
    assert choose(b"a title", holding(SYSTEM), holding(b"hello"), holding(SYSTEM.upper())).number == 1
    assert choose(b"a title", holding(SYSTEM), holding(b"hello"), EMPTY).number == 2
    assert choose(b"system title", holding(SYSTEM), EMPTY).number == 1


def test_a_long_new_conversation_leaves_a_recent_short_one_alone_if_the_older_long_one_can_be_saved():
    contents = holding(b"hi"), holding(SYSTEM), holding(b"hello")
    assert [choose(SYSTEM.upper(), *contents, can_save=can_save).number for can_save in (True, False)] == [1, 2]


def test_long_prompts_take_the_high_slots_and_short_ones_a_slot_below_a_running_prefill():
    assert [choose(text, *[EMPTY] * 4).number for text in (SYSTEM, b"a title")] == [3, 0]
    assert choose(SYSTEM, EMPTY, holding(b"hello")).number == 1
    assert choose(SYSTEM, EMPTY, holding(SYSTEM.upper())).number == 0
    assert choose_slot({0: holding(b"hello"), 2: EMPTY, 3: holding(b"a title")}, ME, b"a title", 0, can_save=True, prefilling=1).number == 0


def test_a_new_conversation_takes_a_saved_slot_first_and_else_the_least_recently_used():
    assert choose(b"new", holding(SYSTEM), holding(SYSTEM.upper(), is_saved=True)).number == 1
    assert choose(b"new", holding(SYSTEM), holding(SYSTEM.upper())).number == 0


def test_a_shared_system_prompt_is_reused_unless_that_destroys_more():
    long = holding(SYSTEM + b"history " * 9000)
    assert choose(SYSTEM + b"new", long, EMPTY).number == 0
    assert choose(SYSTEM + b"new", long, EMPTY, can_save=False).number == 1


def test_a_saved_conversation_is_restored_only_if_it_has_clearly_more_than_a_slot():
    assert choose(SYSTEM + b"more", holding(SYSTEM), saved_tokens=9000).restores
    assert not choose(SYSTEM + b"more", holding(SYSTEM), saved_tokens=1800).restores
    assert choose(SYSTEM + b"more", holding(SYSTEM, is_doubtful=True), saved_tokens=1760).restores


def test_another_owners_slot_shares_nothing():
    for other in (ME._replace(tenant="other"), ME._replace(fingerprint="other"), ME._replace(model="other")):
        assert choose(SYSTEM, holding(SYSTEM, other)).shared_tokens == 0


@given(st.binary(), st.binary(), st.binary())
def test_the_common_prefix_length_is_exact(start, one, other):
    one, other = start + one, start + other
    at = common_prefix_length(one, other)
    assert one[:at] == other[:at]
    assert one[at : at + 1] != other[at : at + 1] or at == len(one) == len(other)
