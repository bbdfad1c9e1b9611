"""The Responses API, as OpenAI's official client uses it."""

import json
from collections.abc import Mapping

import openai
import pytest
from client_peers import StandInCluster, WorkerScript, token

from roost.v1 import worker_pb2

HELLO = "Hello, world"
TOOL = {"type": "function", "name": "weather", "parameters": {"type": "object"}, "strict": None}

Fields = Mapping[str, object]


def streaming(*deltas: dict[str, object], reason: worker_pb2.FinishReason.ValueType) -> WorkerScript:
    """Script a worker that streams text and its extra fields."""
    done = worker_pb2.ForwardResponse(completion=worker_pb2.Completion(finish_reason=reason))
    return WorkerScript(tokens=(), events=(*(token(**delta) for delta in deltas), done))


async def create(client: openai.AsyncOpenAI, **fields: object) -> dict[str, object]:
    response: openai.types.responses.Response = await client.responses.create(model="tiny", **fields)
    return response.to_dict()


async def create_streamed(client: openai.AsyncOpenAI, **fields: object) -> dict[str, object]:
    """Assemble the stream with the official client, which fails if an event is missing."""
    async with client.responses.stream(model="tiny", **fields) as stream:
        response: openai.types.responses.Response = await stream.get_final_response()
    return response.to_dict()


async def test_a_text_input_gets_a_response(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    response = await client.responses.create(model="tiny", input="Hi", instructions="Be kind", max_output_tokens=5, temperature=0)
    assert (response.output_text, response.status, response.instructions) == (HELLO, "incomplete", "Be kind")
    assert response.usage is not None
    assert response.usage.total_tokens == response.usage.input_tokens + response.usage.output_tokens > 0
    [(chat, sent, _)] = worker.calls
    assert [(message.role, message.content) for message in chat.messages] == [("system", "Be kind"), ("user", "Hi")]
    assert (sent.max_tokens, sent.temperature) == (5, 0)


async def test_events_are_numbered_and_stream_the_text(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    events = [event async for event in await client.responses.create(model="tiny", input="Hi", stream=True)]
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == HELLO
    assert (events[0].type, events[-1].type) == ("response.created", "response.incomplete")


async def test_reasoning_messages_and_function_calls_are_separate_items(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    function = {"index": 0, "id": "c1", "type": "function", "function": {"name": "weather", "arguments": '{"in":'}}
    script = streaming(
        {"reasoning_content": "The weather "},
        {"reasoning_content": "is asked."},
        {"text": "I "},
        {"text": "look."},
        {"tool_calls": [function]},
        {"tool_calls": [{"index": 0, "function": {"arguments": '"Oslo"}'}}]},
        reason=worker_pb2.FINISH_REASON_TOOL_CALLS,
    )
    worker = await cluster.add_worker("a", script)
    for response in (await create(client, input="?", tools=[TOOL]), await create_streamed(client, input="?", tools=[TOOL])):
        assert isinstance(response["output"], list)
        reasoning, message, call = response["output"]
        assert (reasoning["type"], reasoning["content"][0]["text"]) == ("reasoning", "The weather is asked.")
        assert (message["type"], message["content"][0]["text"]) == ("message", "I look.")
        assert (call["type"], call["call_id"], call["name"], call["arguments"]) == ("function_call", "c1", "weather", '{"in":"Oslo"}')
        assert response["status"] == "completed"
    wanted = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}
    assert worker.calls[0].prompt.option_values() == {"tools": [wanted]}


async def test_a_conversation_is_translated_to_chat_messages(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a")
    conversation = [
        {"role": "user", "content": [{"type": "input_text", "text": "Weather?"}]},
        {"type": "reasoning", "id": "rs", "summary": []},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "I look."}]},
        {"type": "function_call", "call_id": "c1", "name": "weather", "arguments": "{}"},
        {"type": "function_call_output", "call_id": "c1", "output": "rain"},
    ]
    await create(client, input=conversation)
    sent = [(message.role, message.content, json.loads(message.more or "{}")) for message in worker.calls[0].prompt.messages]
    call = {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": "{}"}}
    assert sent == [
        ("user", "Weather?", {}),
        ("assistant", "I look.", {"tool_calls": [call]}),
        ("tool", "rain", {"tool_call_id": "c1"}),
    ]


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"previous_response_id": "resp_1"}, "previous_response_id"),
        ({"background": True}, "background"),
        ({"tools": [{"type": "web_search"}], "tool_choice": "required"}, "tool_choice"),
        ({"tools": [TOOL, {"type": "web_search"}], "tool_choice": {"type": "web_search"}}, "tool_choice"),
        ({"tools": [{**TOOL, "type": "functoin"}]}, "tools"),
        ({"tools": [{"type": "namespace", "name": "a", "tools": [5]}]}, "tools"),
        ({"input": []}, "input"),
        ({"input": [{"type": "item_reference", "id": "x"}]}, "input[0].id"),
        ({"input": [{"type": "computer_call"}]}, "input[0].type"),
        ({"input": [{"role": "user", "content": [{"type": "input_image", "file_id": "f"}]}]}, "input[0].content[0].image_url"),
        ({"max_output_tokens": 0}, "max_output_tokens"),
        ({"extra_body": {"input": [{}] * 300_000}}, "body"),
        ({"extra_body": {"max_tokens": 3}}, "max_tokens"),
    ],
)
async def test_an_unsupported_or_invalid_field_is_rejected_by_name(
    client: openai.AsyncOpenAI, cluster: StandInCluster, fields: Fields, field: str
) -> None:
    await cluster.add_worker("a")
    with pytest.raises(openai.BadRequestError) as rejected:
        await create(client, **{"input": "x", **fields})
    assert rejected.value.param == field


async def test_a_later_request_can_refer_to_a_response_and_its_items(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("a", streaming({"text": HELLO}, reason=worker_pb2.FINISH_REASON_STOP))
    first = await client.responses.create(model="tiny", input="1", instructions="only for the first turn")
    second = await create_streamed(client, input="2", previous_response_id=first.id)
    assert second["previous_response_id"] == first.id
    assert (await client.responses.retrieve(first.id)).output_text == HELLO
    await client.responses.delete(first.id)
    with pytest.raises(openai.NotFoundError):
        await client.responses.retrieve(first.id)
    third = await client.responses.create(model="tiny", input="3", previous_response_id=str(second["id"]))
    assert [message.content for message in worker.calls[-1].prompt.messages] == ["1", HELLO, "2", HELLO, "3"]
    await create(client, input=[{"type": "item_reference", "id": third.output[0].id}, {"role": "user", "content": "4"}])
    assert [(message.role, message.content) for message in worker.calls[-1].prompt.messages] == [("assistant", HELLO), ("user", "4")]


async def test_tools_of_a_namespace_are_offered_flat_and_called_by_the_clients_names(
    client: openai.AsyncOpenAI, cluster: StandInCluster
) -> None:
    members = [TOOL, {"type": "custom", "name": "patch"}]
    tools = [TOOL, {"type": "namespace", "name": "mcp__sky", "description": "Sky", "tools": members}, {"type": "web_search"}]
    names = ["weather", "mcp__sky__weather", "mcp__sky__patch"]
    calls = [{"index": at, "id": f"c{at}", "function": {"name": name, "arguments": '{"input": "a"}'}} for at, name in enumerate(names)]
    worker = await cluster.add_worker("a", streaming({"tool_calls": calls}, reason=worker_pb2.FINISH_REASON_TOOL_CALLS))
    for response in (await create(client, input="?", tools=tools), await create_streamed(client, input="?", tools=tools)):
        assert isinstance(response["output"], list)
        called = [(item["type"], item.get("namespace"), item["name"]) for item in response["output"]]
        assert called == [
            ("function_call", None, "weather"),
            ("function_call", "mcp__sky", "weather"),
            ("custom_tool_call", "mcp__sky", "patch"),
        ]
    assert [tool["function"]["name"] for tool in worker.calls[0].prompt.option_values()["tools"]] == names
    outputs = [{"type": "function_call_output", "call_id": call["id"], "output": "ok"} for call in calls]
    await create(client, input=outputs, tools=tools, previous_response_id=response["id"])
    assert [call["function"]["name"] for call in json.loads(worker.calls[-1].prompt.messages[1].more)["tool_calls"]] == names


async def test_tools_that_the_clients_search_finds_are_offered_next(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    call = {"index": 0, "id": "c1", "function": {"name": "tool_search", "arguments": '{"query": "rain"}'}}
    worker = await cluster.add_worker("a", streaming({"tool_calls": [call]}, reason=worker_pb2.FINISH_REASON_TOOL_CALLS))
    tools = [{"type": "tool_search", "execution": "client", "parameters": {"type": "object"}}]
    response = await create_streamed(client, input="?", tools=tools)
    assert isinstance(response["output"], list)
    assert [(item["type"], item["arguments"]) for item in response["output"]] == [("tool_search_call", {"query": "rain"})]
    found = {"type": "tool_search_output", "call_id": "c1", "execution": "client", "tools": [TOOL]}
    await create(client, input=[found, {"type": "web_search_call", "id": "ws"}], tools=tools, previous_response_id=response["id"])
    sent = worker.calls[-1].prompt
    assert [tool["function"]["name"] for tool in sent.option_values()["tools"]] == ["tool_search", "weather"]
    assert [message.role for message in sent.messages] == ["user", "assistant", "tool"]


async def test_store_false_keeps_nothing(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    await cluster.add_worker("a")
    response = await client.responses.create(model="tiny", input="1", store=False)
    with pytest.raises(openai.NotFoundError):
        await client.responses.retrieve(response.id)


async def test_a_custom_tool_gets_its_input_as_text(client: openai.AsyncOpenAI, cluster: StandInCluster) -> None:
    call = {"index": 0, "id": "c1", "function": {"name": "patch", "arguments": '{"input": "a\\nb"}'}}
    worker = await cluster.add_worker("a", streaming({"tool_calls": [call]}, reason=worker_pb2.FINISH_REASON_TOOL_CALLS))
    tools = [{"type": "custom", "name": "patch"}]
    for response in (await create(client, input="?", tools=tools), await create_streamed(client, input="?", tools=tools)):
        assert isinstance(response["output"], list)
        assert [(item["type"], item["input"]) for item in response["output"]] == [("custom_tool_call", "a\nb")]
    await create(client, input=[{"type": "custom_tool_call_output", "call_id": "c1", "output": "ok"}], previous_response_id=response["id"])
    assert json.loads(worker.calls[-1].prompt.messages[1].more)["tool_calls"][0]["function"] == call["function"]
