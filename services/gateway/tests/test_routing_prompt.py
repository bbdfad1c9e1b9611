"""What the gateway takes from a request for prefix routing."""

import json

import pytest

from roost.gateway.forwarding.failover import summarize_json
from roost.relay.routes import CHAT


def summary(content, **more):
    return summarize_json(CHAT, json.dumps({"model": "m", "messages": [{"role": "user", "content": content}], **more}).encode())


def test_the_end_of_a_long_prompt_counts():
    assert b"the end" in summary("word " * 100_000 + "the end").prompt_start


@pytest.mark.parametrize(("key", "session"), [("chat-1", "chat-1"), (None, ""), ({"a": 1}, "")])
def test_the_prompt_cache_key_names_the_session(key, session):
    assert summary("Hello", prompt_cache_key=key).session == session


@pytest.mark.parametrize("is_first", [False, True])
def test_a_cache_marker_does_not_count(is_first):
    part, marker = {"type": "text", "text": "Hello"}, {"cache_control": {"type": "ephemeral"}}
    assert summary([marker | part if is_first else part | marker]).prompt_start == summary([part]).prompt_start


@pytest.mark.parametrize(
    "image",
    [
        lambda data: {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
        lambda data: {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}},
    ],
    ids=["openai", "anthropic"],
)
def test_an_image_counts_as_a_short_text(image):
    one, other = (summary([image(data * 250_000), {"type": "text", "text": "What is it?"}]).prompt_start for data in ("AB/+", "CD/+"))
    assert one != other
    assert len(one) < 4_000
    assert b"What is it?" in one
