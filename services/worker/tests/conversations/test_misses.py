"""A request that computes tokens again is told why, and one that could not have done better is told nothing."""

import json
import random

import pytest

from roost.relay.json_fields import split_object
from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.conversations.misses import EXPIRED, MAX_PROMPTS, Prefill, PromptHistory, parts_of

OWNER = Owner("m", "f", "a")
TOKEN_S = 0.01


def said(seed, tokens=1000):
    return {"role": "user", "content": random.Random(seed).randbytes(2 * tokens).hex()}


CHAT = [said(seed) for seed in range(5)]


def send(history, messages=None, *, cached=0, held=None, saved=0, owner=OWNER, has_checkpoints=False, draft=0, began=None, **fields):
    """Record a prompt of 4 bytes for each token. The slot `held` the `cached` tokens unless told otherwise."""
    fields = split_object(json.dumps(fields if messages is None else {"messages": messages, **fields}).encode())
    names = [name for name in ("tools", "messages", "prompt") if name in fields]
    prompt = Conversation(owner, b"".join(bytes(fields[name]) for name in names))
    before = (history.count if began is None else began, 4 * (cached if held is None else held), 4 * saved)
    prefill = Prefill(*before, has_checkpoints, draft, len(prompt.text) // 4, cached, TOKEN_S)
    return history.record(prompt, parts_of(fields, names), prefill), prompt


@pytest.fixture
def history():
    history = PromptHistory()
    assert send(history, CHAT)[0] is None
    return history


@pytest.mark.parametrize(
    ("messages", "cached"),
    [([*CHAT, said(9)], 5040), (CHAT, 5030), ([*CHAT[:2], said(9)], 2000), ([said(8), said(9)], 0), ([CHAT[0], said(9)], 1000)],
    ids=["next turn", "retry", "rewind", "other chat", "same start"],
)
def test_new_text_is_no_miss(history, messages, cached):
    assert send(history, messages, cached=cached)[0] is None


def test_another_picture_after_a_cached_system_prompt_is_no_miss():
    history = PromptHistory()
    for picture, cached in (("A", 0), ("B", 2000)):
        content = [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{picture * 100_000}"}}]
        text = json.dumps([said(0, 2000), {"role": "user", "content": content}]).encode()
        prefill = Prefill(history.count, 8100 if cached else 0, 0, True, prompt_tokens=4000, cached_tokens=cached)
        assert history.record(Conversation(OWNER, text), parts_of({"messages": text}, ["messages"]), prefill) is None


@pytest.mark.parametrize("at", [0, 2])
def test_a_changed_message_is_named_with_the_time_that_it_cost(history, at):
    changed = [*CHAT[:at], {"role": "user", "content": "today " + CHAT[at]["content"]}, *CHAT[at + 1 :], said(9)]
    miss, _ = send(history, changed, cached=1008 * at)
    assert miss.reason == "changed"
    assert str(at + 1) in miss.why
    assert miss.tokens == pytest.approx(1008 * (5 - at), abs=256)
    assert miss.lost_s == miss.tokens * TOKEN_S


def test_a_message_that_changed_near_its_end_is_a_miss_only_if_its_start_was_computed_again():
    history, content = PromptHistory(), said(1, 4000)["content"]
    send(history, [{"role": "system", "content": content + "a"}])
    assert send(history, [{"role": "system", "content": content + "b"}], cached=4000)[0] is None
    assert send(history, [{"role": "system", "content": content + "c"}], held=4000, has_checkpoints=True)[0].reason == "cannot_resume"


def test_a_date_at_the_end_of_a_system_prompt_costs_the_messages_after_it(history):
    miss, _ = send(history, [{"role": "user", "content": CHAT[0]["content"] + " today"}, CHAT[1]], cached=1000)
    assert (miss.reason, miss.tokens) == ("changed", pytest.approx(1008, abs=256))


def test_documents_with_the_same_closing_instruction_lose_only_that():
    history, instruction = PromptHistory(), said(0, 600)["content"]
    *_, (miss, _) = [send(history, [{"role": "user", "content": said(seed, 8000)["content"] + instruction}]) for seed in (1, 2)]
    assert miss.tokens <= 600


def test_a_request_that_began_before_another_ended_has_missed_nothing_of_it(history):
    assert send(history, [*CHAT, said(9)], began=0)[0] is None


def test_what_is_computed_again_for_a_drafter_is_not_blamed_on_the_template(history):
    assert send(history, [*CHAT, said(9)], cached=4016, held=5040, draft=1024)[0].reason == "draft"


def test_changed_tools_are_named(history):
    miss, _ = send(history, CHAT, tools=[{"type": "function"}])
    assert (miss.reason, "tools" in miss.why) == ("changed", True)


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({}, "not_saved"),
        ({"saved": 5040}, "not_restored"),
        ({"owner": OWNER._replace(fingerprint="other")}, "other_settings"),
        ({"held": 5040, "has_checkpoints": True}, "cannot_resume"),
        ({"held": 5040}, "template"),
    ],
)
def test_a_next_turn_that_is_computed_again_gets_the_cause(history, facts, reason):
    miss, _ = send(history, [*CHAT, said(9)], **facts)
    assert (miss.reason, miss.tokens) == (reason, pytest.approx(5040, abs=10))


def test_a_completion_whose_copy_has_expired_says_so():
    history, text = PromptHistory(), said(1)["content"]
    history.record_loss(send(history, prompt=text)[1], EXPIRED)
    assert send(history, prompt=text + " and more")[0].reason == EXPIRED


def test_another_tenants_prompts_reveal_nothing(history):
    assert send(history, CHAT, owner=OWNER._replace(tenant="b"))[0] is None


def test_no_text_is_kept_and_old_prompts_are_forgotten(history):
    assert CHAT[0]["content"][:20] not in repr(vars(history))
    for seed in range(MAX_PROMPTS):
        send(history, [said(100 + seed, 10)])
    assert send(history, CHAT)[0] is None
