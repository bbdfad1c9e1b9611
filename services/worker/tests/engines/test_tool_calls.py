"""Calls of tools in all the shapes in which servers stream them."""

from __future__ import annotations

import json

import pytest

from roost.worker.engines.interface import Finished, FinishReason, Sampling
from roost.worker.engines.openai.sse import read_event
from roost.worker.engines.openai.tool_calls import ToolCalls
from roost.worker.engines.openai.wire import ResponseParser

F = {"index": 0, "type": "function", "id": "1", "function": {"name": "f", "arguments": '{"a": 1}'}}
G = {"index": 1, "type": "function", "id": "2", "function": {"name": "g", "arguments": "{}"}}

MADE = ("44215d0f3", "e658cc818")  # ids of calls whose server gives none


def piece(**call: object) -> list[dict[str, object]]:
    return [call]


def said(name: str, arguments: object) -> dict[str, object]:
    return {"name": name, "arguments": arguments}


def calls_of(pieces: list[list[dict[str, object]]], reason: str = "tool_calls") -> tuple[list[dict[str, object]], Finished]:
    """The calls as a client puts them together: texts strung together, by index."""
    answer = ResponseParser("remote", Sampling(max_tokens=99))
    calls: dict[int, dict[str, object]] = {}
    events = [json.dumps({"choices": [{"delta": {"tool_calls": calls}}]}) for calls in pieces]
    for event in [*events, json.dumps({"choices": [{"delta": {}, "finish_reason": reason}]}), "[DONE]"]:
        for token in [token for chunk in read_event("", event) for token in answer.take(chunk) if token.delta]:
            for call in json.loads(token.delta)["tool_calls"]:
                known = calls.setdefault(call["index"], {"index": call["index"], "type": "", "id": "", "function": said("", "")})
                for whole, part in ((known, call), (known["function"], call["function"])):
                    assert isinstance(whole, dict)
                    whole.update({key: whole[key] + value for key, value in part.items() if isinstance(value, str)})
    return list(calls.values()), answer.finished()


@pytest.mark.parametrize(
    ("pieces", "calls"),
    [
        ([piece(index=0, id="1", function=said("f", "")), piece(index=0, function={"arguments": '{"a": 1}'})], [F]),
        ([piece(index=0, id="1", function=said("f", '{"a"')), piece(index=0, id="1", function=said("f", ": 1}"))], [F]),
        ([piece(id="1", function=said("f", '{"a"')), piece(function={"arguments": ": 1}"})], [F]),
        ([piece(index=0, id="1", function=said("f", {"a": 1})), piece(index=0, id="2", function=said("g", {}))], [F, G]),
        ([[*piece(id="1", function=said("f", '{"a": 1}')), *piece(id="2", function=said("g", "{}"))]], [F, G]),
        ([piece(index=0, function=said("f", None)), piece(index=0, id="1", function={"arguments": '{"a": 1}'})], [{**F, "id": MADE[0]}]),
        ([piece(function=said("f", '{"a": 1}')), piece(function=said("g", "{}"))], [{**F, "id": MADE[0]}, {**G, "id": MADE[1]}]),
        ([piece(index=0, id="", function=said("f", '{"a": 1}')), piece(index=0, id="", function=said("g", "{}"))],
         [{**F, "id": MADE[0]}, {**G, "id": MADE[1]}]),
        ([piece(index=0, id="1", function=said("f", '{"a"')),
          piece(index=0, id=None, type=None, function={"name": None, "arguments": ": 1}"})], [F]),
        ([piece(index=0, id="1", function=said("f", '{"a"')), piece(index=0, id="x", function={"arguments": ": 1}"})], [F]),
        ([piece(index=0, id="1", function={"name": "f", "arguments": '{"a": 1}'}), piece(index=1, id="2", function={"name": "g"})], [F, G]),
        ([piece(index=0, id="1", function=said("f", '{"a": 1}')), piece(index=1, id="2", function=said("g", ""))], [F, G]),
        ([piece(index=0, id="1", function=said("f", '{"a"')), piece(index=1, id="2", function=said("g", "{}")),
          piece(index=0, function={"arguments": ": 1}"})], [F, G]),
    ],
    ids=["as-openai", "repeated", "no-index", "one-index", "at-once", "late-id", "no-ids", "no-ids-one-index", "nulls", "an-id-each",
         "no-arguments", "empty-arguments", "by-turns"],
)  # fmt: skip
def test_calls_of_tools_are_told_apart_and_whole(pieces: list[list[dict[str, object]]], calls: list[dict[str, object]]) -> None:
    assert calls_of(pieces)[0] == calls


def test_an_answer_that_calls_a_tool_ends_for_that_reason() -> None:
    assert calls_of([piece(id="1", function=said("f", "{}"))], "stop")[1].reason is FinishReason.TOOL_CALLS
    assert calls_of([], "stop")[1].reason is FinishReason.STOP


def test_ids_that_are_made_differ_from_answer_to_answer() -> None:
    call = json.dumps({"tool_calls": piece(function=said("f", "{}"))})
    first, second = (json.loads(ToolCalls(name).normalize(call))["tool_calls"][0]["id"] for name in ("one", "two"))
    assert first != second
    assert (len(first), first.isalnum()) == (9, True)


def test_a_call_that_was_cut_short_is_given_no_arguments() -> None:
    assert calls_of([piece(id="1", function=said("f", ""))], "length")[0] == [{**F, "function": said("f", "")}]


def test_a_call_that_stands_alone_is_one_of_a_list() -> None:
    call = {"id": "2", "function": said("g", "{}")}
    assert json.loads(ToolCalls().normalize(json.dumps({"tool_calls": call})))["tool_calls"] == [{**G, "index": 0}]
