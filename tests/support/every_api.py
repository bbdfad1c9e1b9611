"""Send one chat, in OpenAI's terms, through each of a cluster's APIs, and return the results in one form."""

import base64
import json
from dataclasses import dataclass, field
from functools import partial

from hang_timeout import HANG_TIMEOUT_S

from roost.api.v1 import inference_pb2 as api
from roost.client import Client, image, tool
from roost.cluster.errors import RoostError
from roost.relay.deltas import JoinedResponse

TYPED = ("max_tokens", "temperature", "top_p", "seed", "stop")


@dataclass
class Result:
    text: str = ""
    calls: list = field(default_factory=list)  # names and parsed arguments
    usage: tuple = ()  # prompt and completion tokens
    cached_tokens: int = field(default=0, compare=False)
    error: str = ""  # a gRPC reason


def failed(code):
    code = str(code).upper()
    return Result(error={"MODEL_NOT_FOUND": "UNKNOWN_MODEL", "CONTEXT_LENGTH_EXCEEDED": code}.get(code, "INVALID_FIELD"))


def calls_of(message):
    return [(call["function"]["name"], json.loads(call["function"]["arguments"])) for call in message.get("tool_calls") or ()]


def by_openai(roost, model, messages, request_id, *, is_stream, **fields):
    streaming = {"stream": True, "stream_options": {"include_usage": True}} if is_stream else {}
    body = {"model": model, "messages": messages, **fields, **streaming}
    response = roost.http.post("/v1/chat/completions", json=body, headers={"x-request-id": request_id})
    if response.status_code != 200:
        return failed(response.json()["error"].get("code"))
    if is_stream:
        joined = JoinedResponse(is_chat=True)
        for event in [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]:
            if "error" in event:
                return failed(event["error"].get("code"))
            joined.add(event)
    whole = joined.whole() if is_stream else response.json()
    message, usage = whole["choices"][0]["message"], whole["usage"]
    cached = usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
    return Result(message["content"] or "", calls_of(message), (usage["prompt_tokens"], usage["completion_tokens"]), cached)


def by_anthropic(roost, model, messages, request_id, tools=(), **fields):
    tools = [{"name": each["function"]["name"], "input_schema": each["function"]["parameters"]} for each in tools]
    body = {"model": model, "messages": messages, **fields, **({"tools": tools} if tools else {})}
    whole = roost.http.post("/v1/messages", json=body, headers={"x-request-id": request_id}).json()
    usage, blocks = whole["usage"], whole["content"]
    cached = usage.get("cache_read_input_tokens") or 0
    calls = [(block["name"], block["input"]) for block in blocks if block["type"] == "tool_use"]
    return Result(
        "".join(block.get("text", "") for block in blocks), calls, (usage["input_tokens"] + cached, usage["output_tokens"]), cached
    )


def by_responses(roost, model, messages, request_id, max_tokens, tools=(), **fields):
    tools = [{"type": "function", **each["function"]} for each in tools]
    body = {"model": model, "input": messages, "max_output_tokens": max_tokens, **fields, **({"tools": tools} if tools else {})}
    whole = roost.http.post("/v1/responses", json=body, headers={"x-request-id": request_id}).json()
    usage, items = whole["usage"], whole["output"]
    text = "".join(part["text"] for item in items if item["type"] == "message" for part in item["content"])
    calls = [(item["name"], json.loads(item["arguments"])) for item in items if item["type"] == "function_call"]
    return Result(text, calls, (usage["input_tokens"], usage["output_tokens"]), usage["input_tokens_details"]["cached_tokens"])


def by_ollama(roost, model, messages, request_id, max_tokens, tools=(), **fields):
    body = {"model": model, "messages": messages, "stream": False, "tools": list(tools), "options": {"num_predict": max_tokens, **fields}}
    whole = roost.http.post("/api/chat", json=body, headers={"x-request-id": request_id}).json()
    calls = [(call["function"]["name"], call["function"]["arguments"]) for call in whole["message"].get("tool_calls", ())]
    return Result(whole["message"]["content"], calls, (whole["prompt_eval_count"], whole["eval_count"]), None)


def typed_message(message):
    calls = [
        api.ToolCall(id=call["id"], name=call["function"]["name"], arguments_json=call["function"]["arguments"])
        for call in message.get("tool_calls", ())
    ]
    typed = api.Message(role=message["role"], tool_calls=calls, tool_call_id=message.get("tool_call_id"))
    if isinstance(message["content"], str):
        typed.content = message["content"]
        return typed
    for part in message["content"]:
        typed.parts.append(
            api.Part(text=part["text"]) if "text" in part else image(base64.b64decode(part["image_url"]["url"].split(",")[1]))
        )
    return typed


def by_grpc(roost, model, messages, request_id, *, is_stream, **fields):
    options = {name: fields.pop(name) for name in TYPED if name in fields}
    options["tools"] = [tool(each["function"]["name"], parameters=each["function"]["parameters"]) for each in fields.pop("tools", ())]
    if choice := fields.pop("tool_choice", None):
        options["tool_choice"] = choice if isinstance(choice, str) else choice["function"]["name"]
    if wanted := fields.pop("response_format", None):
        options["schema"] = wanted["json_schema"]["schema"]
    options |= {"extra": fields, "request_id": request_id, "timeout_s": HANG_TIMEOUT_S}
    messages = list(map(typed_message, messages))
    try:
        with Client(roost.grpc_address) as client:
            if is_stream:
                events = list(client.stream_chat(model, messages, **options))
                done = events[-1].finished
                assert "".join(event.delta.content for event in events) == done.message.content
            else:
                done = client.chat(model, messages, **options)
    except RoostError as error:
        return Result(error=error.reason)
    calls = [(call.name, json.loads(call.arguments_json)) for call in done.message.tool_calls]
    return Result(done.message.content, calls, (done.usage.prompt_tokens, done.usage.completion_tokens), done.usage.cached_tokens)


CURRENT = {
    "OpenAI": partial(by_openai, is_stream=False),
    "OpenAI stream": partial(by_openai, is_stream=True),
    "gRPC": partial(by_grpc, is_stream=False),
    "gRPC stream": partial(by_grpc, is_stream=True),
}
TRANSLATED = {"Anthropic": by_anthropic, "Responses": by_responses, "Ollama": by_ollama}  # these take only plain fields and tools
