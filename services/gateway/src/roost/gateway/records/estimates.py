"""Estimate the tokens of a request for which the model server gave no counts. No IO."""

import re
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.prefix import TOKEN_BYTES
from roost.flow.stream_events import Completed
from roost.gateway.router.messages import Forward
from roost.relay.json_fields import split_object
from roost.relay.media import MEDIA_BYTES, with_short_media
from roost.relay.routes import ModelIn, Route, Task, find_route

DEFAULT_TOKENS_PER_S: Final = 10.0  # of a model that has not been measured: low, so that nobody pays too much
MIN_TIMED_S: Final = 0.5  # a shorter response is mostly overhead
MAX_TIMED_MODELS: Final = 1024
_NEW_WEIGHT: Final = 0.2
_OUTPUT_TEXT: Final = re.compile(rb'"(?:content|text|arguments|reasoning|reasoning_content|thinking)"\s*:\s*"((?:[^"\\]++|\\.)*+)')


def prompt_tokens(prompt: Forward) -> int:
    """Estimate a prompt by its text, with a fixed amount for each picture, recording or set of tensors. 0 if no model runs for it."""
    route = _route_of(prompt)
    if route.task is Task.TOKENIZE or route.method == "GET":
        return 0
    size_bytes = len(prompt.prompt_start) or _input_bytes(route, prompt.http.body)
    return max(1, size_bytes // TOKEN_BYTES)


def tokens_in_response(prompt: Forward, body: bytes) -> int:
    """Estimate the generated text in the body of a response that was not streamed."""
    if not ((route := _route_of(prompt)).task is Task.GENERATE or route.model_in is ModelIn.FORM):
        return 0
    return -(-sum(found.end(1) - found.start(1) for found in _OUTPUT_TEXT.finditer(body)) // TOKEN_BYTES)


def unseen_tokens(prompt: Forward, ran_s: float, tokens_per_s: float, max_tokens: int, *, is_held: bool = False) -> int:
    """Estimate what a server generated in `ran_s` for a response that it never sent. A stream shows all, unless its output `is_held`."""
    if _route_of(prompt).task is not Task.GENERATE or (prompt.http.is_stream and not is_held):
        return 0
    tokens = max(1, int(ran_s * tokens_per_s))
    return min(tokens, max_tokens or tokens)


class OutputRates:
    """Each model's recent output tokens per second that one request ran, prefill included."""

    def __init__(self) -> None:
        self._by_model: dict[str, float] = {}  # least recently measured first

    def record(self, model: str, completed: Completed) -> None:
        """Take a measurement from a finished generation."""
        if completed.timings.served_s >= MIN_TIMED_S and completed.usage.completion_tokens and not completed.resumes:
            rate = completed.usage.completion_tokens / completed.timings.served_s
            self._by_model[model] = _NEW_WEIGHT * rate + (1 - _NEW_WEIGHT) * self._by_model.pop(model, rate)
            if len(self._by_model) > MAX_TIMED_MODELS:
                del self._by_model[next(iter(self._by_model))]

    def of(self, model: str) -> float:
        """Return a model's rate."""
        return self._by_model.get(model, DEFAULT_TOKENS_PER_S)


def _route_of(forward: Forward) -> Route:
    found = find_route(forward.http.method, forward.http.path.replace("{version}", "1"))
    return Route(forward.http.path) if found is None else found[0]


def _input_bytes(route: Route, body: bytes) -> int:
    if route.model_in is not ModelIn.JSON:
        return MEDIA_BYTES
    try:
        model_bytes = len(split_object(body).get("model", b""))
    except InvalidField:
        return MEDIA_BYTES
    return len(with_short_media(body)) - model_bytes
