"""A waiting stream gets events, and the real SDKs still assemble the same response. The worker is a stand-in."""

import anthropic
import httpx
import openai
import pytest
from client_peers import WorkerScript, token

from roost.cluster.models.groups import ModelGroup
from roost.cluster.worker_state import CatalogueModel
from roost.gateway.backend import _ForwardedReply
from roost.gateway.forwarding.failover import RequestSummary
from roost.gateway.translation import idle_events
from roost.gateway.translation.idle_events import CHUNK_IDLE_S, IdleChunks, IdlePings, IdleResponseEvents
from roost.infra.codec.catalogue import catalogue_model_to_wire
from roost.relay.routes import CHAT, HttpChunk
from roost.relay.sse import DONE, split_events, write_event
from roost.v1 import worker_pb2

HI = [{"role": "user", "content": "Hi"}]
COMMENT = b": loading m\n\n"
WAIT = (worker_pb2.ForwardResponse(progress={"phase": worker_pb2.GENERATION_PHASE_LOADING}),) * 5
FIRST, SECOND = token("Hello"), token(" world")
END = worker_pb2.ForwardResponse(completion={"finish_reason": worker_pb2.FINISH_REASON_STOP})
WAITS = {"before": (*WAIT, FIRST, SECOND), "amid": (FIRST, *WAIT, SECOND), "both": (*WAIT, FIRST, *WAIT, SECOND)}


@pytest.fixture(params=WAITS)
async def url(request, running, cluster, monkeypatch):
    monkeypatch.setattr(idle_events, "IDLE_S", 0.0)
    monkeypatch.setattr(idle_events, "CHUNK_IDLE_S", 0.0)
    await cluster.add_worker("a", WorkerScript(tokens=(), events=(*WAITS[request.param], END)))
    return f"http://127.0.0.1:{running.http_port}"


async def test_a_chat_and_a_completion_have_one_id_and_one_role(url):
    async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="any") as client:
        async with client.chat.completions.stream(model="tiny", messages=HI) as stream:
            chunks = [event.chunk async for event in stream if event.type == "chunk"]
            message = (await stream.get_final_completion()).choices[0].message
        pieces = [chunk async for chunk in await client.completions.create(model="tiny", prompt="Hi", stream=True)]
    assert (message.role, message.content, "".join(each.choices[0].text for each in pieces)) == ("assistant", "Hello world", "Hello world")
    for events in (chunks, pieces):
        assert len(events) >= 6
        assert len({(each.id, each.created, each.model, each.object) for each in events}) == 1


@pytest.mark.parametrize(("members", "opens_early"), [(("tiny",), True), (("llama-7b", "tiny"), False)])
async def test_a_group_that_waits_names_the_model_that_answered(cluster, client, monkeypatch, members, opens_early):
    monkeypatch.setattr(idle_events, "CHUNK_IDLE_S", 0.0)
    state = cluster.scheduler.state()
    group = CatalogueModel("team", "group", 0, False, 0, group=ModelGroup(members))
    state.models.add(model=catalogue_model_to_wire(group))
    monkeypatch.setattr(cluster.scheduler, "state", lambda: state)
    cluster.scheduler.chosen_model = "tiny"
    await cluster.add_worker("a", WorkerScript(tokens=(), events=(*WAITS["before"], END)))

    async with client.chat.completions.stream(model="team", messages=HI) as stream:
        chunks = [event.chunk async for event in stream if event.type == "chunk"]
        final = await stream.get_final_completion()
    assert (final.model, final.choices[0].message.content) == ("tiny", "Hello world")
    assert {each.model for each in chunks} == {"tiny"}
    assert (len(chunks) >= 6) == opens_early

    events = [each async for each in await client.chat.completions.create(model="team", messages=HI, stream=True)]
    assert len(events) >= 6, "an agent that times the gaps between events gets some"
    assert "".join(each.choices[0].delta.content or "" for each in events if each.choices) == "Hello world"


async def test_a_response_is_numbered_in_order_and_stored_under_its_first_id(url):
    async with openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="any") as client:
        async with client.responses.stream(model="tiny", input="Hi") as stream:
            events = [event async for event in stream]
            final = await stream.get_final_response()
        stored = await client.responses.retrieve(events[0].response.id)
    kinds = [event.type for event in events]
    assert (kinds.count("response.created"), "keepalive" in kinds) == (1, False)
    assert kinds.count("response.in_progress") + kinds.count("response.output_text.delta") >= 5
    openai.types.responses.Response.model_validate(events[0].response.to_dict())
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert final.output_text == stored.output_text == "Hello world"


async def test_a_message_gets_pings(url):
    request = {"model": "tiny", "messages": HI, "max_tokens": 9}
    async with anthropic.AsyncAnthropic(base_url=url, api_key="any") as client, client.messages.stream(**request) as stream:
        assert await stream.get_final_text() == "Hello world"
    async with httpx.AsyncClient() as http:
        assert "event: ping" in (await http.post(f"{url}/v1/messages", json={**request, "stream": True})).text


@pytest.mark.parametrize("end", [DONE, write_event({"choices": [], "usage": {}}), write_event({"choices": [{"finish_reason": "stop"}]})])
def test_only_a_long_wait_adds_an_event_and_none_follows_the_end(end):
    now = 0.0
    idle = IdleChunks(b'{"model": "m"}', "m", is_chat=True, clock=lambda: now)
    token = write_event({"id": "c", "choices": [{"index": 0, "delta": {"role": "assistant"}}]})
    added = []
    for chunk in (COMMENT, COMMENT, token, COMMENT, COMMENT, COMMENT, COMMENT, end, COMMENT, COMMENT, COMMENT):
        now += 0.6 * CHUNK_IDLE_S
        sent = idle.feed(chunk)
        assert sent.startswith(chunk)
        added += [data["id"] for _, data in split_events(sent.removeprefix(chunk))]
    assert added == ["c"]


@pytest.mark.parametrize(
    ("last", "added"),
    [
        ({"type": "response.output_item.added", "item": {"type": "custom_tool_call"}}, ["response.custom_tool_call_input.delta"]),
        ({"type": "response.output_item.done"}, ["keepalive"]),
        ({"type": "response.completed", "response": {}}, []),
        ({"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a"}}, ["ping", "content_block_delta"]),
    ],
)
def test_the_added_event_suits_the_last_one(monkeypatch, last, added):
    monkeypatch.setattr(idle_events, "IDLE_S", 0.0)
    idle = IdleResponseEvents(dict) if last["type"].startswith("response") else IdlePings()
    idle.feed(write_event(last))
    assert [data["type"] for _, data in split_events(idle.feed(COMMENT)) if data] == added


def test_a_rerun_that_takes_long_to_catch_up_keeps_the_stream_alive():
    seconds = iter(range(100))
    reply = _ForwardedReply(CHAT, RequestSummary("m", b"", is_stream=True), lambda: next(seconds), lambda: False)
    token = write_event({"choices": [{"index": 0, "delta": {"content": "a"}}]})
    attempt = [HttpChunk(token, 1, True, 200), *[HttpChunk(token, 1, True)] * 4]
    assert [reply.accept(chunk)[:1] for chunk in attempt * 2] == [b"d"] * 5 + [b""] * 3 + [b":"] * 2
