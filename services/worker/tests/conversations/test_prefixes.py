"""Which start of a prompt is saved for other requests, and who waits for it."""

import asyncio
import json

import pytest

from roost.relay.json_fields import split_object
from roost.worker.conversations.matching import Conversation, Owner, common_prefix_length
from roost.worker.conversations.prefixes import differing_at, shared_prefix_length
from roost.worker.engines.slots.siblings import Siblings

OWNER = Owner("m", "f", "")
SYSTEM = "word " * 2000


def chat(*contents, roles=("system", "user", "assistant", "user"), owner=OWNER, is_ascii=True):
    messages = [{"role": role, "content": content} for role, content in zip(roles, contents, strict=False)]
    fields = split_object(json.dumps({"messages": messages}, ensure_ascii=is_ascii).encode())
    return Conversation(owner, bytes(fields["messages"]), 3000, 3000), fields


def prefix_of(request, waiting=(), earlier=()):
    prompt, fields = request
    return prompt.text[: shared_prefix_length(prompt, fields, [each for each, _ in waiting], [each for each, _ in earlier])].decode()


def test_a_first_request_shares_all_but_its_last_message():
    assert prefix_of(chat(SYSTEM, "task")).endswith('"user", "content": "')


@pytest.mark.parametrize("request_", [chat("short", SYSTEM), chat(SYSTEM, "task", "answer", "more")], ids=["short system", "later turn"])
def test_other_requests_share_nothing_on_their_own(request_):
    assert prefix_of(request_) == ""


def test_a_system_prompt_that_has_changed_is_shared_up_to_the_change():
    assert prefix_of(chat(SYSTEM + "on Monday" + SYSTEM, "a"), earlier=[chat(SYSTEM + "on Friday" + SYSTEM, "b")]).endswith("word on ")


def test_a_message_that_has_only_grown_is_not_shared():
    assert prefix_of(chat(SYSTEM + "more"), earlier=[chat(SYSTEM)]) == ""


def test_forks_share_their_history_with_those_of_their_tenant_that_wait():
    fork, stranger = chat(SYSTEM, "task", "answer", "go left"), chat(SYSTEM, "task", "answer", "go up", owner=Owner("m", "f", "other"))
    assert prefix_of(fork, waiting=[chat(SYSTEM, "task", "answer", "go right")]).endswith('"answer"}, {"role": "user", "content": "')
    assert prefix_of(fork, waiting=[stranger]) == ""


def test_equal_prompts_share_their_last_text_but_not_a_role_after_it():
    fields = split_object(json.dumps({"messages": [{"content": SYSTEM + '"end"', "role": "user"}]}).encode())
    request = Conversation(OWNER, bytes(fields["messages"])), fields
    assert prefix_of(request, waiting=[request]).endswith('end\\"')


@pytest.mark.parametrize("is_ascii", [True, False])
def test_a_variant_is_valid_json_wherever_it_differs_in_a_text(is_ascii):
    prompt, fields = chat('a "é" \\ 日本 🙂\n' * 3, is_ascii=is_ascii)
    for offset in range(prompt.text.index(b'"a ') + 1, len(prompt.text) - 2):
        variant, at = differing_at(fields, ("tools", "messages"), offset)
        assert json.loads(bytes(variant["messages"]))
        assert offset - 12 <= at == common_prefix_length(prompt.text, bytes(variant["messages"])) <= offset


async def is_waiting(entering):
    await asyncio.wait({entering}, timeout=0.02)
    return not entering.done()


async def test_a_request_waits_for_a_prefix_but_for_a_response_only_as_long_as_its_prefill_would_take():
    siblings, (first, _), (second, _) = Siblings(), chat(SYSTEM, "a"), chat(SYSTEM, "b")
    ahead = await siblings.enter(first, lambda: 0, lambda: 0.0)
    entering = asyncio.create_task(siblings.enter(second, lambda: 0, lambda: 1e-9))
    assert await is_waiting(entering)
    await siblings.enter(chat(SYSTEM, "b", owner=Owner("m", "f", "other"))[0], lambda: 0, lambda: 1e9)
    await siblings.enter(second, lambda: len(SYSTEM), lambda: 1e9)
    for each in list(siblings._ahead):
        siblings.prepared(each)
    await entering
    assert not ahead.is_preparing
