"""Tool calls, in each format that servers stream."""

import json

import pytest
from completion_events import read_event

from roost.worker.engines.interface import Finished, FinishReason, Sampling
from roost.worker.engines.openai.tool_calls import ToolCalls
from roost.worker.engines.openai.wire import ResponseParser

F = {"index": 0, "type": "function", "id": "1", "function": {"name": "f", "arguments": '{"a": 1}'}}
G = {"index": 1, "type": "function", "id": "2", "function": {"name": "g", "arguments": "{}"}}

MADE = ("44215d0f3", "e658cc818")  # ids of calls whose server gives none


def part(**call: object) -> list[dict[str, object]]:
    return [call]


def func(name: str, arguments: object) -> dict[str, object]:
    return {"name": name, "arguments": arguments}


def calls_of(pieces: list[list[dict[str, object]]], reason: str = "tool_calls") -> tuple[list[dict[str, object]], Finished]:
    """Assemble tool calls as a client does, by concatenating the deltas per index."""
    parser = ResponseParser("remote", Sampling(max_tokens=99))
    calls: dict[int, dict[str, object]] = {}
    events = [json.dumps({"choices": [{"delta": {"tool_calls": calls}}]}) for calls in pieces]
    for event in [*events, json.dumps({"choices": [{"delta": {}, "finish_reason": reason}]}), "[DONE]"]:
        for token in [token for chunk in read_event(event) for token in parser.take(chunk) if token.delta]:
            for call in json.loads(token.delta)["tool_calls"]:
                known = calls.setdefault(call["index"], {"index": call["index"], "type": "", "id": "", "function": func("", "")})
                for whole, part in ((known, call), (known["function"], call["function"])):
                    assert isinstance(whole, dict)
                    whole.update({key: whole[key] + value for key, value in part.items() if isinstance(value, str)})
    return list(calls.values()), parser.finished()


@pytest.mark.parametrize(
    ("pieces", "calls"),
    [
        ([part(index=0, id="1", function=func("f", "")), part(index=0, function={"arguments": '{"a": 1}'})], [F]),
        ([part(index=0, id="1", function=func("f", '{"a"')), part(index=0, id="1", function=func("f", ": 1}"))], [F]),
        ([part(id="1", function=func("f", '{"a"')), part(function={"arguments": ": 1}"})], [F]),
        ([part(index=0, id="1", function=func("f", {"a": 1})), part(index=0, id="2", function=func("g", {}))], [F, G]),
        ([[*part(id="1", function=func("f", '{"a": 1}')), *part(id="2", function=func("g", "{}"))]], [F, G]),
        ([part(index=0, function=func("f", None)), part(index=0, id="1", function={"arguments": '{"a": 1}'})], [{**F, "id": MADE[0]}]),
        ([part(function=func("f", '{"a": 1}')), part(function=func("g", "{}"))], [{**F, "id": MADE[0]}, {**G, "id": MADE[1]}]),
        ([part(index=0, id="", function=func("f", '{"a": 1}')), part(index=0, id="", function=func("g", "{}"))],
         [{**F, "id": MADE[0]}, {**G, "id": MADE[1]}]),
        ([part(index=0, id="1", function=func("f", '{"a"')),
          part(index=0, id=None, type=None, function={"name": None, "arguments": ": 1}"})], [F]),
        ([part(index=0, id="1", function=func("f", '{"a"')), part(index=0, id="x", function={"arguments": ": 1}"})], [F]),
        ([part(index=0, id="1", function={"name": "f", "arguments": '{"a": 1}'}), part(index=1, id="2", function={"name": "g"})], [F, G]),
        ([part(index=0, id="1", function=func("f", '{"a": 1}')), part(index=1, id="2", function=func("g", ""))], [F, G]),
        ([part(index=0, id="1", function=func("f", '{"a"')), part(index=1, id="2", function=func("g", "{}")),
          part(index=0, function={"arguments": ": 1}"})], [F, G]),
    ],
    ids=["as-openai", "repeated", "no-index", "one-index", "at-once", "late-id", "no-ids", "no-ids-one-index", "nulls", "an-id-each",
         "no-arguments", "empty-arguments", "by-turns"],
)  # fmt: skip
def test_tool_calls_are_separate_and_complete(pieces: list[list[dict[str, object]]], calls: list[dict[str, object]]) -> None:
    assert calls_of(pieces)[0] == calls


def test_a_response_with_a_tool_call_finishes_with_that_reason() -> None:
    assert calls_of([part(id="1", function=func("f", "{}"))], "stop")[1].reason is FinishReason.TOOL_CALLS
    assert calls_of([], "stop")[1].reason is FinishReason.STOP


def test_generated_call_ids_differ_between_responses() -> None:
    call = json.dumps({"tool_calls": part(function=func("f", "{}"))})
    first, second = (json.loads(ToolCalls(name).normalize(call))["tool_calls"][0]["id"] for name in ("one", "two"))
    assert first != second
    assert (len(first), first.isalnum()) == (9, True)


def test_a_truncated_call_gets_no_default_arguments() -> None:
    assert calls_of([part(id="1", function=func("f", ""))], "length")[0] == [{**F, "function": func("f", "")}]


def test_a_single_call_object_is_treated_as_a_list() -> None:
    call = {"id": "2", "function": func("g", "{}")}
    assert json.loads(ToolCalls().normalize(json.dumps({"tool_calls": call})))["tool_calls"] == [{**G, "index": 0}]
