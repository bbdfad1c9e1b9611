"""Values in an OpenAI request body that are easy to misread."""

import json

import httpx
import pytest
from engine_subjects import simulated_spec

from roost.gateway.translation.responses_to_chat import translate_request
from roost.relay.routes import CHAT, HttpRequest
from roost.worker.engines.in_process.request import read_call
from roost.worker.engines.upstream.request_body import UpstreamBody

HUGE = "9" * 400
NUMBERS = ["temperature", "top_p", "presence_penalty", "frequency_penalty", "repeat_penalty", "top_k", "max_tokens", "n", "priority"]


def read_chat(body):
    return read_call(UpstreamBody(HttpRequest(CHAT.path, body), "m", simulated_spec()))


def test_text_parts_stay_apart():
    def message(kind):
        return [{"role": "user", "content": [{"type": kind, "text": "total 12"}, {"type": kind, "text": "5 more"}]}]

    assert read_chat(json.dumps({"model": "m", "messages": message("text")}).encode()).prompt.text == "total 12\n5 more"
    translated = translate_request(json.dumps({"model": "m", "input": message("input_text")}).encode())
    assert read_chat(translated.body).prompt.text == "total 12\n5 more"


@pytest.mark.parametrize("value", [HUGE, f"-{HUGE}", "1e999", "9" * 5000], ids=["huge", "negative", "infinite", "too long to parse"])
async def test_a_number_out_of_range_is_the_callers_mistake(client, cluster, value):
    await cluster.add_worker("a")
    async with httpx.AsyncClient(base_url=str(client.base_url), trust_env=False) as http:
        bodies = [("completions", f'"prompt": "a", "{name}": {value}') for name in (*NUMBERS, "logprobs")]
        bodies += [("embeddings", f'"input": "a", "dimensions": {value}'), ("responses", f'"input": "a", "temperature": {value}')]
        for path, fields in bodies:
            response = await http.post(path, content=f'{{"model": "tiny", {fields}}}')
            assert response.status_code == 400, fields[:40]
