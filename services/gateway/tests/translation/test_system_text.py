"""System text suits templates with one system message, and leaves the prompt's prefix alone from turn to turn."""

import itertools
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.gateway.forwarding.failover import summarize_json
from roost.gateway.forwarding.system_text import with_one_system_message, with_plain_system_prompt
from roost.relay.routes import MESSAGES

ROLES = st.lists(st.sampled_from(["system", "developer", "user", "assistant", "tool"]), min_size=1, max_size=10)


def numbered(roles):
    return [{"role": role, "content": f"<{at}>"} for at, role in enumerate(roles)]


def text(words, **more):
    return {"type": "text", "text": words, **more}


@given(ROLES)
def test_all_text_is_kept_and_only_the_first_message_is_a_system_message(roles):
    arranged = with_one_system_message(numbered(roles))
    new_roles = [message["role"] for message in arranged]
    assert "developer" not in new_roles
    assert "system" not in new_roles[1:]
    assert ("user", "user") not in itertools.pairwise(new_roles)
    assert all(json.dumps(arranged).count(f"<{at}>") == 1 for at in range(len(roles)))


@given(ROLES, ROLES)
def test_later_turns_do_not_change_the_messages_before_them(earlier, later):
    before = with_one_system_message(numbered(earlier))
    assert with_one_system_message(numbered([*earlier, "assistant", *later]))[: len(before)] == before


def test_late_system_text_does_not_part_a_tool_call_from_its_results():
    arranged = with_one_system_message(numbered(["user", "assistant", "developer", "tool", "tool"]))
    assert [(one["role"], one["content"]) for one in arranged[1:]] == [
        ("assistant", "<1>"),
        ("tool", "<3>"),
        ("tool", "<4>"),
        ("user", "<2>"),
    ]


def test_system_text_joins_a_user_message_that_has_an_image():
    image = {"type": "image_url", "image_url": {"url": "data:,"}}
    messages = [{"role": "user", "content": [image]}, {"role": "system", "content": "Look"}]
    assert with_one_system_message(messages) == [{"role": "user", "content": [image, text("Look")]}]


def test_anthropic_system_turns_join_the_system_prompt_or_the_users_turn():
    result = {"type": "tool_result", "tool_use_id": "1", "content": "ok"}
    turns = [("system", "B"), ("user", "C"), ("system", "D"), ("assistant", "E"), ("system", "F"), ("user", [result])]
    body = {"system": "A", "messages": [{"role": role, "content": content} for role, content in turns], "top_k": 1}
    assert json.loads(with_plain_system_prompt(json.dumps(body).encode())) == {
        "system": [text("A"), text("B")],
        "messages": [
            {"role": "user", "content": [text("C"), text("D")]},
            {"role": "assistant", "content": "E"},
            {"role": "user", "content": [result, text("F")]},
        ],
        "top_k": 1,
    }


@pytest.mark.parametrize("system", [lambda line: [text(line), text("Be kind")], lambda line: f"{line}\nBe kind"], ids=["block", "line"])
def test_the_billing_line_and_cache_markers_do_not_change_the_routing_prefix(system):
    def prefix(turn):
        messages = [{"role": role, "content": [text(f"<{at}>")]} for at, role in enumerate(["user", "assistant", "user"][: 2 * turn + 1])]
        messages[-1]["content"][0]["cache_control"] = {"type": "ephemeral"}
        body = {"model": "m", "system": system(f"x-anthropic-billing-header: cc_version=2.1; cch={turn};"), "messages": messages}
        return summarize_json(MESSAGES, with_plain_system_prompt(json.dumps(body).encode())).prompt_start

    assert b"Be kind" in prefix(0)
    assert prefix(1).startswith(prefix(0).removesuffix(b"]"))


@pytest.mark.parametrize("body", [b'{"role": "system"', b'{"messages": [{"role": "system"}]}', b'{"system": 5, "a": {"role": "system"}}'])
def test_an_invalid_body_is_left_for_the_server_to_reject(body):
    assert with_plain_system_prompt(body) == body
