"""Give llama.cpp's chat responses the form that OpenAI and Anthropic define. No IO.

llama.cpp continues a trailing assistant message. It streams only the new text, but repeats the message in a response that is not streamed.
It also leaves out a choice's `logprobs` instead of sending null, and with `top_logprobs: 0` it would leave out the chosen token's too.
"""

from typing import Any, Final

import msgspec

from roost.worker.engines.forward.response_relay import ResponseRelay
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.sse import Event

# A quote inside a JSON string is escaped, so generated text cannot match these.
_FINISH_REASON: Final = b'"finish_reason":'
_LOGPROBS: Final = b'"logprobs":'
_WITH_NULL: Final = b'"logprobs":null,"finish_reason":'


class _LlamaRelay(ResponseRelay):
    """Removes the repeated assistant message from a whole response."""

    def __init__(self, request: UpstreamBody) -> None:
        super().__init__(request.client_model, request.route.stream)
        self._request = request

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        body = super().whole_body(body, model_field)
        if not (prefill := self._request.assistant_prefill()):
            return body
        try:
            response = msgspec.json.decode(body)
            self._remove(prefill, response)
        except ValueError, LookupError, TypeError, AttributeError:  # not a chat response
            return body
        return msgspec.json.encode(response)

    def _remove(self, prefill: dict[str, Any], response: Any) -> None:
        raise NotImplementedError


class LlamaChatRelay(_LlamaRelay):
    """Relays llama.cpp's response to a chat completion."""

    def __init__(self, request: UpstreamBody) -> None:
        super().__init__(request)
        self._hides_alternatives = bool(request.field("logprobs", bool)) and request.field("top_logprobs", int) == 0
        if self._hides_alternatives:
            self.request_fields = {"top_logprobs": 1}

    def feed(self, data: bytes) -> bytes:
        events = super().feed(data)
        if _LOGPROBS not in events:
            return events.replace(_FINISH_REASON, _WITH_NULL)
        return b"\n\n".join(map(_with_logprobs, events.split(b"\n\n")))

    def whole_body(self, body: bytes, model_field: str) -> bytes:
        body = _with_logprobs(super().whole_body(body, model_field))
        return _without_alternatives(body) if self._hides_alternatives else body

    def _output(self, event: Event, data: bytes) -> bytes:
        data = super()._output(event, data)
        return _without_alternatives(data) if self._hides_alternatives else data

    def _remove(self, prefill: dict[str, Any], response: Any) -> None:
        for choice in response["choices"]:
            for key in ("content", "reasoning_content"):
                _remove_start(choice["message"], key, _texts(prefill.get(key), "text"))


class LlamaMessagesRelay(_LlamaRelay):
    """Relays llama.cpp's response on Anthropic's Messages route."""

    def _remove(self, prefill: dict[str, Any], response: Any) -> None:
        content = prefill.get("content")
        for block in response["content"]:
            _remove_start(block, "text", _texts(content, "text"))
            _remove_start(block, "thinking", _texts(content, "thinking") if isinstance(content, list) else [])


def _with_logprobs(data: bytes) -> bytes:
    return data if _LOGPROBS in data else data.replace(_FINISH_REASON, _WITH_NULL)


def _without_alternatives(data: bytes) -> bytes:
    try:
        response = msgspec.json.decode(data)
        for choice in response["choices"]:
            for entry in (choice.get("logprobs") or {}).get("content") or ():
                entry["top_logprobs"] = []
    except ValueError, LookupError, TypeError, AttributeError:  # not a chat response
        return data
    return msgspec.json.encode(response)


def _texts(content: object, key: str) -> list[str]:
    """Return the texts of a message's content, which is a string or a list of parts."""
    parts = [part.get(key) for part in content if isinstance(part, dict)] if isinstance(content, list) else [content]
    return [part for part in parts if isinstance(part, str)]


def _remove_start(holder: dict[str, Any], key: str, texts: list[str]) -> None:
    """Remove the concatenated `texts` from the start of `holder[key]`. llama.cpp may have trimmed them or joined them with newlines."""
    if isinstance(text := holder.get(key), str):
        joined = [separator.join(texts) for separator in ("", "\n", "\n\n")]
        starts = (start for whole in joined for start in (whole, whole.lstrip(), whole.strip()))
        holder[key] = text.removeprefix(next(filter(text.startswith, starts), ""))
