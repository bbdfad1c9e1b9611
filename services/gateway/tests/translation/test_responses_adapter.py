"""The Responses adapter's store, and its choice between forwarding and translating, with a stand-in backend."""

import json

import pytest

from roost.cluster.errors import InvalidField
from roost.gateway.http.call import FullResponse, HttpCall, StreamStart
from roost.gateway.http.errors import ApiError, style_of
from roost.gateway.peers.links import HubLinks
from roost.gateway.peers.response_store import BODY, ITEM, ResponseStore, ResponseStoreLimits, StoredResponse
from roost.gateway.peers.responses import SharedResponses
from roost.gateway.translation import responses
from roost.infra.process.request_memory import RequestMemory
from roost.relay.routes import CHAT, RESPONSES
from roost.relay.sse import split_events, write_event

MESSAGE = {"type": "message", "id": "msg_1", "role": "assistant", "content": [{"type": "output_text", "text": "Hi"}]}
NATIVE = {"id": "resp_1", "output": [MESSAGE], "vendor_field": 1}


def chunk(finish_reason=None, logprobs=None, **delta):
    return write_event({"choices": [{"delta": delta, "finish_reason": finish_reason, "logprobs": logprobs}]})


CHAT_STREAM = [StreamStart([]), chunk(content="Hi"), chunk("stop")]


class StandInBackend:
    def __init__(self, replies, engine="openai"):
        self.models, self.replies, self.engine, self.sent, self.now = self, replies, engine, [], 0.0
        store = SharedResponses(ResponseStore(ResponseStoreLimits(), lambda: self.now), HubLinks(), 0.0)
        self.api = responses.ResponsesApi(self, store, RequestMemory(10**9), lambda: self.now)

    async def engine_of(self, _):
        return self.engine

    async def send(self, _, route, body):
        self.sent.append((route, body))
        for item in self.replies[route]:
            if isinstance(item, Exception):
                raise item
            yield item

    async def create(self, **fields):
        body = json.dumps({"model": "m", "input": "x", **fields}).encode()
        return [item async for item in self.api.create(HttpCall("POST", RESPONSES.path, [], body, "r", "openai"))]

    async def final_response(self):
        reply = await self.create(stream=True)
        assert [type(item) for item in reply] == [StreamStart] + [bytes] * (len(reply) - 1)
        return list(split_events(b"".join(reply[1:])))[-1][1]["response"]


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_forwarded_response_is_unchanged_and_only_its_tenant_can_refer_to_it(is_stream, monkeypatch):
    event = write_event({"type": "response.completed", "response": NATIVE}, "response.completed")
    reply = [StreamStart([]), event] if is_stream else [FullResponse(200, [], [json.dumps(NATIVE).encode()])]
    backend = StandInBackend({RESPONSES: reply})
    assert await backend.create(vendor_field=2) == reply
    assert json.loads(backend.sent[0][1]) == {"model": "m", "input": "x", "vendor_field": 2}
    await backend.create(previous_response_id="resp_1", input=[{"id": "msg_1"}])
    assert json.loads(backend.sent[1][1]) == {"model": "m", "input": [{"role": "user", "content": "x"}, MESSAGE, MESSAGE]}
    monkeypatch.setattr(responses, "owner_of_caller", lambda: "other")
    with pytest.raises(ApiError) as raised:
        await backend.create(previous_response_id="resp_1")
    assert raised.value.code == "previous_response_not_found"


async def test_an_item_is_found_by_the_id_that_it_was_streamed_with():
    streamed = {**MESSAGE, "id": "msg_streamed"}
    events = [{"type": "response.output_item.done", "item": streamed}, {"type": "response.completed", "response": NATIVE}]
    backend = StandInBackend({RESPONSES: [StreamStart([]), *map(write_event, events)]})
    await backend.create(stream=True)
    await backend.create(input=[{"type": "item_reference", "id": "msg_streamed"}])
    assert json.loads(backend.sent[1][1])["input"] == [streamed]


@pytest.mark.parametrize("missing", [[FullResponse(404, [], [])], [StreamStart([]), b": loading\n\n", ApiError(501, "", "", "")]])
async def test_a_missing_route_is_translated_and_tried_again_after_a_minute(missing):
    backend = StandInBackend({RESPONSES: missing, CHAT: CHAT_STREAM})
    for backend.now in (0.0, 59.0, 61.0):
        assert (await backend.final_response())["output"][0]["content"][0]["text"] == "Hi"
    assert [route for route, _ in backend.sent] == [RESPONSES, CHAT, CHAT, RESPONSES, CHAT]


@pytest.mark.parametrize("end", [[], [chunk("abort")], [write_event({"error": {"message": "lost"}})], [write_event({"choices": [1]})]])
async def test_a_chat_stream_that_fails_never_completes(end):
    response = await StandInBackend({CHAT: [*CHAT_STREAM[:2], *end]}, "llama-server").final_response()
    assert (response["status"], bool(response["error"]["message"])) == ("failed", True)


@pytest.mark.parametrize("sent", [[b": loading\n\n"], [chunk(content="Hi"), b": running\n\n"]], ids=["before output", "after output"])
async def test_a_failed_stream_is_one_numbered_response_that_ends_with_its_cause(sent):
    backend = StandInBackend({CHAT: [StreamStart([]), *sent, ApiError(400, "", "context_length_exceeded", "too long")]}, "llama-server")
    events = [data for _, data in split_events(b"".join((await backend.create(stream=True))[1:])) if data]
    assert [event["sequence_number"] for event in events] == list(range(len(events)))
    assert (events[0]["type"], events[-2]["type"], events[-1]["type"]) == ("response.created", "error", "response.failed")
    assert events[-1]["response"]["id"] == events[0]["response"]["id"]
    assert events[-1]["response"]["error"] == {"code": "context_length_exceeded", "message": "too long"}


def test_a_stream_that_the_gateway_itself_ends_also_fails_as_a_response():
    *_, (_, last) = split_events(style_of(RESPONSES.path).event(ApiError(503, "server_error", "server_stopping", "stopping")))
    assert (last["type"], last["response"]["error"]["code"]) == ("response.failed", "server_stopping")


@pytest.mark.parametrize("engine", ["openai", "command"])
@pytest.mark.parametrize(
    "fields", [{"tools": [{"type": "web_search"}, {"type": "function", "name": "f"}]}, {"input": [{"role": "developer", "content": "x"}]}]
)
async def test_an_agents_request_that_the_servers_own_route_rejects_is_translated_but_no_other(engine, fields):
    rejection = FullResponse(400, [], [b"{}"])
    backend = StandInBackend({RESPONSES: [rejection], CHAT: CHAT_STREAM}, engine)
    assert b"response.completed" in (await backend.create(stream=True, **fields))[-1]
    assert await backend.create(stream=True) == [rejection]
    assert [route for route, _ in backend.sent] == [RESPONSES, CHAT, RESPONSES]


async def test_a_route_that_the_worker_does_not_forward_for_the_model_is_translated():
    backend = StandInBackend({RESPONSES: [InvalidField("model", "does not support it")], CHAT: CHAT_STREAM}, "command")
    assert (await backend.final_response())["status"] == "completed"


async def test_model_refusals_logprobs_interleaved_calls_and_usage_details_are_kept():
    def call(index, **function):
        return chunk(tool_calls=[{"index": index, "function": function}])

    usage = {"prompt_tokens": 5, "prompt_tokens_details": {"cached_tokens": 3}, "completion_tokens_details": {"reasoning_tokens": 2}}
    events = [chunk(content="Hi", logprobs={"content": [{"token": "Hi", "logprob": -1}]}), chunk(refusal="No")]
    events += [call(0, name="a"), call(1, name="b"), call(0, arguments="{}"), call(1, arguments="[]"), chunk("tool_calls")]
    response = await StandInBackend({CHAT: [StreamStart([]), *events, write_event({"usage": usage})]}, "llama-server").final_response()
    text, refusal, first, second = response["output"]
    assert text["content"][0]["logprobs"][0]["logprob"] == -1
    assert refusal["content"] == [{"type": "refusal", "refusal": "No"}]
    assert (first["arguments"], second["arguments"]) == ("{}", "[]")
    assert response["usage"]["input_tokens_details"]["cached_tokens"] == 3
    assert response["usage"]["output_tokens_details"]["reasoning_tokens"] == 2


@pytest.mark.parametrize("limits", [ResponseStoreLimits(max_responses=2), ResponseStoreLimits(max_bytes=25_000)])
def test_a_tenant_evicts_only_its_own_oldest_responses_and_all_expire(limits):
    now = 0.0
    store = ResponseStore(limits, lambda: now)
    for tenant, name in (("quiet", "q"), ("busy", "a"), ("busy", "b"), ("busy", "c")):
        store.put(tenant, name, StoredResponse(name.encode() * 10_000, b"", {f"item_{name}": b"{}"}))
    assert [name for name in "qabc" if store.find("busy", BODY, [name])] == ["b", "c"]
    assert [name for name in "qabc" if store.find("busy", ITEM, [f"item_{name}"])] == ["b", "c"]
    assert not store.delete("busy", "q")
    assert store.find("quiet", BODY, ["q"])
    now = limits.max_age_s
    assert not store.find("quiet", BODY, ["q"])


def test_many_owners_stay_within_the_total_and_the_largest_gives_way():
    store = ResponseStore(ResponseStoreLimits(max_total_bytes=45_000), lambda: 0.0)
    owners = dict(zip("qabcd", ("quiet", "busy", "busy", "busy", "late"), strict=True))
    for name, owner in owners.items():
        store.put(owner, name, StoredResponse(name.encode() * 10_000, b"", {}))
    assert [name for name, owner in owners.items() if store.find(owner, BODY, [name])] == list("qbcd")


def test_the_turns_of_a_long_conversation_share_their_memory():
    store = ResponseStore(ResponseStoreLimits(max_bytes=1_000_000), lambda: 0.0)
    conversation = b"".join(b"%8d" % number for number in range(50_000))
    turns = [str(turn) for turn in range(30)]
    for turn in turns:
        conversation += turn.encode() * 100
        store.put("", turn, StoredResponse(b"{}", conversation, {}))
    assert list(store.find("", BODY, turns)) == turns
