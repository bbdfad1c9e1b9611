"""Values in an OpenAI request body that are easy to misread."""

import json

import httpx
import pytest

from roost.gateway.builtin.request import read_body, read_chat
from roost.gateway.translation.responses_to_chat import translate_request

HUGE = "9" * 400
NUMBERS = ["temperature", "top_p", "presence_penalty", "frequency_penalty", "repeat_penalty", "top_k", "max_tokens", "n", "priority"]


def test_text_parts_stay_apart():
    def message(kind):
        return [{"role": "user", "content": [{"type": kind, "text": "total 12"}, {"type": kind, "text": "5 more"}]}]

    assert read_chat({"model": "m", "messages": message("text")}).prompt.text == "total 12\n5 more"
    translated = translate_request(json.dumps({"model": "m", "input": message("input_text")}).encode())
    assert read_chat(read_body(translated.body)).prompt.text == "total 12\n5 more"


@pytest.mark.parametrize("value", [HUGE, f"-{HUGE}", "1e999", "9" * 5000], ids=["huge", "negative", "infinite", "too long to parse"])
async def test_a_number_out_of_range_is_the_callers_mistake(client, value):
    async with httpx.AsyncClient(base_url=str(client.base_url), trust_env=False) as http:
        bodies = [("completions", f'"prompt": "a", "{name}": {value}') for name in (*NUMBERS, "logprobs")]
        bodies += [("embeddings", f'"input": "a", "dimensions": {value}'), ("responses", f'"input": "a", "temperature": {value}')]
        for path, fields in bodies:
            response = await http.post(path, content=f'{{"model": "tiny", {fields}}}')
            assert response.status_code == 400, fields[:40]
