"""What OpenAI's clients are told of a generation: chunks of a stream, or one object. Pure; time and names are given."""

from __future__ import annotations

import base64
import itertools
import json
import struct
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NotRequired, TypedDict

from roost.client import Completed, Embedding, Event, FinishReason, Progress, Token, Usage
from roost.cluster.chat import Chat
from roost.cluster.errors import EngineFailed
from roost.gateway.builtin.request import Question
from roost.gateway.http.keepalive import keepalive_comment
from roost.relay.sse import DONE

_REASONS: Final = {  # all else is a stop
    FinishReason.CONTENT_FILTER: "content_filter",
    FinishReason.LENGTH: "length",
    FinishReason.TOOL_CALLS: "tool_calls",
}

_quoted: Final = json.encoder.encode_basestring  # as json.dumps does it, which makes an encoder each time


class Entry(TypedDict):
    """How likely one token was; `top_logprobs` has those that were most likely in its place."""

    token: str
    logprob: float
    bytes: NotRequired[list[int]]
    top_logprobs: NotRequired[list[Entry]]


class Writing:
    """One answer in the making, of one choice or several. State: who makes it, how many choices are not whole yet, and what they cost."""

    def __init__(self, question: Question, request_id: str, created: int) -> None:
        self.question = replace(question, prompts=())  # megabytes, maybe, and this is held for a while by what it holds
        self.is_chat = isinstance(question.prompt, Chat)
        self._is_embedding = isinstance(question.prompt, Embedding)
        kind = "chat.completion" if self.is_chat else "text_completion"
        self.head = {
            "id": f"{'chatcmpl' if self.is_chat else 'cmpl'}-{request_id}",
            "object": f"{kind}.chunk" if self.is_chat and question.is_streamed else kind,
            "created": created,
            "model": question.model,
        }
        self.choices = [ResponseChoice(self, index) for index in range(question.choices)]
        self._left = question.choices
        self._usage = Usage(0, 0)

    @property
    def is_over(self) -> bool:
        """Whether every choice is whole."""
        return not self._left

    def end(self, index: int, usage: Usage) -> None:
        """A choice is whole. The prompt that several choices continue counts once."""
        prompt_tokens = 0 if index % self.question.copies else usage.prompt_tokens
        self._usage = Usage(self._usage.prompt_tokens + prompt_tokens, self._usage.completion_tokens + usage.completion_tokens)
        self._left -= 1

    def closing(self) -> bytes:
        """What ends a stream."""
        return (_event({**self.head, "choices": [], "usage": _usage(self._usage)}) if self.question.has_usage else b"") + DONE

    def whole(self) -> bytes:
        """The answer of a request that is not streamed."""
        choices, self.choices = self.choices, []  # they know it, too: such a circle stays until the garbage collector comes by
        if self._is_embedding:
            return self._embeddings(choices[0].tokens)
        answer = {**self.head, "choices": [choice.whole() for choice in choices], "usage": _usage(self._usage)}
        return json.dumps(answer, ensure_ascii=False).encode("utf-8", "replace")

    def _embeddings(self, tokens: list[Token]) -> bytes:
        packed = [str(json.loads(token.delta)["embedding"]) for token in tokens]
        data = [
            {"object": "embedding", "index": index, "embedding": one if self.question.is_packed else numbers_of(one)}
            for index, one in enumerate(packed)
        ]
        answer = {"object": "list", "data": data, "model": self.question.model, "usage": _usage(self._usage)}
        try:
            return json.dumps(answer, allow_nan=False).encode()
        except ValueError as error:  # JSON has no such numbers, and most clients could read nothing of it
            raise EngineFailed(self.question.model, "its embedding has numbers that are none (NaN, infinity)") from error


class ResponseChoice:
    """One text of an answer. State: whether any of it was told, how many characters, the signs of life since then, and what is kept
    for an answer in one piece.
    """

    def __init__(self, writing: Writing, index: int) -> None:
        self._writing = writing
        self._index = index
        self._signs = 0
        self._told = 0
        self._has_begun = False
        self._reason = ""
        self.tokens: list[Token] = []
        before = json.dumps(writing.head, ensure_ascii=False)[:-1] + f', "choices": [{{"index": {index}, '
        after = ', "logprobs": null, "finish_reason": null}]' + (', "usage": null}' if writing.question.has_usage else "}") + "\n\n"
        opening = '"delta": {"content": ' if writing.is_chat else '"text": '
        self._before = f"data: {before}{opening}".encode()
        self._after = (("}" if writing.is_chat else "") + after).encode()

    # --- a stream ---------------------------------------------------------------------------------

    def part(self, event: Event) -> bytes:
        """What the client is sent; empty where there is nothing to say. The choice that ends last closes the stream."""
        if isinstance(event, Token):
            self._signs = 0
            return self._token(event)
        if isinstance(event, Completed):
            last = self._opening() + self._chunk({"delta": {}} if self._writing.is_chat else {"text": ""}, _reason(event))
            self._writing.end(self._index, event.usage)
            return last + self._writing.closing() if self._writing.is_over else last
        if isinstance(event, Progress):
            self._signs += 1
            return b"" if self._index else keepalive_comment(event, self._writing.question.model, self._signs)  # the first speaks for all
        return b""

    def _token(self, token: Token) -> bytes:
        if token.delta:
            beside = json.loads(token.delta)
            likely = self._logprobs(beside.pop("logprobs", []), token.text)
            content = {"content": token.text} if token.text else {}
            said = {"delta": {**content, **beside}} if self._writing.is_chat else {"text": token.text}
            return self._opening() + self._chunk(said, logprobs=likely)
        if not token.text:
            return b""
        told = self._before + _quoted(token.text).encode("utf-8", "replace") + self._after
        return told if self._has_begun else self._opening() + told

    def _opening(self) -> bytes:
        if self._has_begun:
            return b""
        self._has_begun = True
        return self._chunk({"delta": {"role": "assistant", "content": ""}}) if self._writing.is_chat else b""

    def _logprobs(self, entries: list[Entry], text: str) -> dict[str, object] | None:
        """Of the tokens of `text`, the next one of the answer."""
        begins_at, self._told = self._told, self._told + len(text)
        if not entries:
            return None
        return {"content": entries, "refusal": None} if self._writing.is_chat else of_completion(entries, begins_at)

    def _chunk(self, said: Mapping[str, object], reason: str | None = None, logprobs: object = None) -> bytes:
        choice = {"index": self._index, **said, "logprobs": logprobs, "finish_reason": reason}
        usage = {"usage": None} if self._writing.question.has_usage else {}
        return _event({**self._writing.head, "choices": [choice], **usage})

    # --- in one piece -----------------------------------------------------------------------------

    def keep(self, event: Event) -> None:
        """For `whole`."""
        if isinstance(event, Token):
            self.tokens.append(event)
        elif isinstance(event, Completed):
            self._reason = _reason(event)
            self._writing.end(self._index, event.usage)

    def whole(self) -> dict[str, object]:
        """As it stands among the answer's choices."""
        text = "".join(token.text for token in self.tokens)
        beside = [json.loads(token.delta) for token in self.tokens if token.delta]
        likely = self._logprobs([entry for one in beside for entry in one.pop("logprobs", [])], text)
        said = {"message": {"role": "assistant", "content": text, **_joined(beside)}} if self._writing.is_chat else {"text": text}
        return {"index": self._index, **said, "logprobs": likely, "finish_reason": self._reason}


def of_completion(entries: list[Entry], begins_at: int) -> dict[str, object]:
    """As /v1/completions tells how likely tokens were: a list for each thing. The first one begins at that character of the answer."""
    tokens = [entry["token"] for entry in entries]
    return {
        "tokens": tokens,
        "token_logprobs": [entry["logprob"] for entry in entries],
        "top_logprobs": [{one["token"]: one["logprob"] for one in (*entry.get("top_logprobs", ()), entry)} for entry in entries],
        "text_offset": list(itertools.accumulate(map(len, tokens[:-1]), initial=begins_at)),
    }


def numbers_of(packed: str) -> list[float]:
    """Of an embedding as a token's delta has it: 32 bits each, little-endian, in base64."""
    return [number for (number,) in struct.iter_unpack("<f", base64.b64decode(packed))]


def _joined(deltas: list[dict[str, object]]) -> dict[str, object]:
    """What deltas say together: texts are strung together, calls of tools by their index.

    A whole message has no index: clients send it back with the next question, and strict servers refuse what they do not know.
    """
    whole: dict[str, object] = {}
    for delta in deltas:
        for name, value in delta.items():
            whole[name] = _added(whole.get(name), value)
    calls = whole.get("tool_calls")
    if isinstance(calls, list):
        whole["tool_calls"] = [{name: value for name, value in call.items() if name != "index"} for call in calls]
    return whole


def _added(so_far: object, value: object) -> object:
    if isinstance(so_far, str) and isinstance(value, str):
        return so_far + value
    if isinstance(value, list) and isinstance(so_far, list | None):
        calls: dict[object, object] = {one.get("index", at): one for at, one in enumerate(so_far or []) if isinstance(one, dict)}
        for at, one in enumerate(value):
            if isinstance(one, dict):
                index = one.get("index", at)
                calls[index] = _added(calls.get(index, {}), one)
        return list(calls.values())
    if isinstance(value, dict) and isinstance(so_far, dict):
        fixed = ("index", "id", "type")
        return so_far | {name: one if name in fixed else _added(so_far.get(name), one) for name, one in value.items()}
    return value


def _reason(completed: Completed) -> str:
    return _REASONS.get(completed.finish_reason, "stop")


def _usage(usage: Usage) -> dict[str, int]:
    total = usage.prompt_tokens + usage.completion_tokens
    return {"prompt_tokens": usage.prompt_tokens, "completion_tokens": usage.completion_tokens, "total_tokens": total}


def _event(value: dict[str, object]) -> bytes:
    return b"data: " + json.dumps(value, ensure_ascii=False).encode("utf-8", "replace") + b"\n\n"
