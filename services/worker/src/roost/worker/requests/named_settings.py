"""Apply the request settings of a model's name to a `Generate` request. `UpstreamBody` does so for a forwarded one."""

import json
from dataclasses import replace
from typing import Any, Final

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField
from roost.cluster.models.request_settings import MAX_TOKENS_FIELDS, RequestSettings
from roost.worker.requests.generation import GenerationRequest

_ALWAYS_SENT: Final = ("temperature", "top_p")
_UNSET: Final[dict[str, Any]] = {
    "temperature": 1.0,
    "top_p": 0.0,
    "top_k": 0,
    "seed": None,
    "stop": (),
    "max_tokens": 0,
    "presence_penalty": 0.0,
    "frequency_penalty": 0.0,
    "repeat_penalty": 0.0,
}


def _with_stated_sampling(request: GenerationRequest) -> GenerationRequest:
    """Move `temperature` and `top_p` from a chat's options to their own fields, where those are unset. They would be overwritten."""
    chat = request.chat
    if chat is None or not any(f'"{name}"' in chat.options for name in _ALWAYS_SENT):
        return request
    options = chat.option_values()
    stated: dict[str, Any] = {}
    for name in _ALWAYS_SENT:
        value = options.pop(name, None)
        if value is None or getattr(request, name):
            continue
        if type(value) not in (int, float):
            raise InvalidField(f"chat_options_json.{name}", "must be a number")
        stated[name] = value
    return replace(request, chat=Chat(chat.messages, json.dumps(options) if options else ""), **stated)


def with_settings(request: GenerationRequest, settings: RequestSettings) -> GenerationRequest:
    """Return the request with the settings. A field that it has no place for goes into a chat's options. Raises InvalidField."""
    request = _with_stated_sampling(request)
    if not settings or request.http is not None or request.embedding is not None:
        return request
    options = dict(request.chat.option_values()) if request.chat else {}

    def given(name: str) -> object:
        if name not in _UNSET:
            return options.get(name)
        value = getattr(request, name)
        return None if name in request.inherited_sampling or (name != "temperature" and value == _UNSET[name]) else value

    own: dict[str, Any] = {}
    inherited = set(request.inherited_sampling)
    changes = settings.changes(given)
    if limits := [changes.pop(name) for name in MAX_TOKENS_FIELDS if name in changes]:
        changes["max_tokens"] = next(filter(None, limits), None)
    for name, value in changes.items():
        if name in _UNSET:
            own[name] = _UNSET[name] if value is None else value
        else:
            options[name] = value
        if value is not None:
            inherited.discard(name)
    if "stop" in own:
        own["stop"] = (own["stop"],) if isinstance(own["stop"], str) else tuple(own["stop"])
    own |= {name: _UNSET[name] for name in ("max_tokens", "seed", "top_k") if (own.get(name) or 0) < 0}  # llama.cpp's "none"
    if (chat := request.chat) is not None:
        options = {name: value for name, value in options.items() if value is not None}
        messages = settings.with_opening(chat.messages, lambda message: message.role, ChatMessage)
        own["chat"] = Chat(tuple(messages), json.dumps(options) if options else "")
    return replace(request, **own, inherited_sampling=tuple(sorted(inherited)))
