"""Read a model server's error, and decide whether it goes to the client or is a reason to try another worker. No IO."""

import json
import math
import re
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from typing import Final

from roost.cluster.errors import EngineFailed, InvalidField, NoCapacity, RoostError
from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.cluster.overlong import SERVER_SAYS_TOO_LONG
from roost.cluster.redaction import without_secrets
from roost.relay.routes import Headers, header_of

RETRY_AFTER_S: Final = 1.0  # for a busy server that sends no Retry-After
MIN_RETRY_AFTER_S: Final = 0.1  # an error with 0 would carry no RetryInfo, which means "do not retry"
MAX_RETRY_AFTER_S: Final = 3600.0

_WRONG_ROUTE: Final = "Did you mean to use v1/"  # in OpenAI's 404 for a completion request to a chat-only model
_BUSY: Final = (429, 503, 529)  # 529 is Anthropic's
# Messages with which llama-server returns 500 for a client's mistake: oversized embedding inputs, images and malformed JSON.
_TOO_LARGE: Final = "too large to process"
_BATCH_ADVICE: Final = re.compile(r"\. increase the physical batch size \(current batch size: (\d+)\)")  # which no client can follow
_STATED_CONTEXT: Final = re.compile(r"context size \((\d{1,12}) tokens")
_CLIENT_ERRORS: Final = (
    "input is not supported",
    "Failed to parse messages",
    "Failed to parse tools",
    "JSON schema error at",
    "[json.exception.",
    "does not support logits",
    _WRONG_ROUTE,
)
# The whole message must match, because other errors quote what a client has sent.
_COMPUTE_ERROR: Final = re.compile(
    r'the server (returned 500: Compute error\.$|reported an error in its stream: .*"message": ?"Compute error\.")'
)
_RELAYED: Final = frozenset({404, 405, 406, 409, 410, 411, 412, 414, 415, 416, 451})  # beside those that `error_for_status` calls invalid


def context_setting(spec: ModelSpec) -> str:
    """Name what limits the model's context, for an error message."""
    if spec.grows_context:
        return "the model's training, or the memory budget"
    return "the model's setting limits.context_tokens"


def with_context_setting(spec: ModelSpec, message: str) -> str:
    """Add what limits the context to llama.cpp's error for a long prompt, unless it says so already."""
    setting = _limit_in(spec, message)
    return message if setting in message else f"{message} (the limit comes from {setting})"


def _limit_in(spec: ModelSpec, message: str) -> str:
    """Name what limits the context that an error states. A separate llama-server lowers the setting instead of rejecting it."""
    stated = _STATED_CONTEXT.search(message)
    if spec.engine != LLAMA_SERVER and not spec.grows_context and stated and int(stated[1]) < spec.context_tokens:
        return "the model's training, or the server's own limit"
    return context_setting(spec)


def _with_advice(spec: ModelSpec, message: str) -> str:
    """Replace llama.cpp's advice to raise the context where Roost has done so as far as it can."""
    return message.replace(", try increasing it", "; shorten it") if spec.grows_context else message


def is_client_error(message: str) -> bool:
    """Return whether llama-server's message for status 500 is about a mistake in the request."""
    return _TOO_LARGE in message or any(phrase in message for phrase in _CLIENT_ERRORS)


def is_compute_error(error: EngineFailed) -> bool:
    """Return whether llama.cpp's back end has failed a batch. Metal then fails all later ones, although the server stays healthy."""
    return _COMPUTE_ERROR.match(error.why) is not None


def error_for_status(spec: ModelSpec, status: int, message: str, retry_after_s: float = RETRY_AFTER_S) -> RoostError:
    """Map a server's error status and message to a Roost error."""
    message = _with_advice(spec, message)
    what = f"the server returned {status}: {message}" if message else f"the server returned {status}"
    is_too_large = status == 413 or _TOO_LARGE in message
    if is_too_large or status in (400, 422, 501) or is_client_error(message):
        is_length = is_too_large or any(word in message.lower() for word in ("context", "too long", "length", "exceed"))
        if (spec.engine == LLAMA_SERVER or spec.cache_tokens) and "context size" in message:
            what += f": {_limit_in(spec, message)}"
        return InvalidField("prompt" if is_length else "request", what)
    if status in _BUSY:
        return NoCapacity(f"{spec.name}: {what}", retry_after_s)
    if status in (401, 403):
        named = spec.options.get("api_key_env")
        hint = f"check the key in the environment variable {named}" if named else "set options.api_key_env to the API key's variable"
        return EngineFailed(spec.name, f"{what}; {hint}")
    return EngineFailed(spec.name, what)


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Return the Retry-After header in seconds. An HTTP date is taken relative to the Date header."""
    value = headers.get("retry-after", "")
    try:
        seconds = float(value)
    except ValueError:
        seconds = _seconds_between(headers.get("date", ""), value)
    if not 0 <= seconds < math.inf:
        return RETRY_AFTER_S
    return min(max(seconds, MIN_RETRY_AFTER_S), MAX_RETRY_AFTER_S)


def _seconds_between(earlier: str, later: str) -> float:
    """Return the seconds between two HTTP dates, or infinity if either is invalid."""
    try:
        return (parsedate_to_datetime(later) - parsedate_to_datetime(earlier)).total_seconds()
    except ValueError, TypeError, IndexError, OverflowError:
        return math.inf


def error_text(response: object) -> str:
    """Return the message of an error response in any of the common formats."""
    if isinstance(response, dict):
        inner = response.get("error", response)
        if isinstance(inner, dict):
            inner = inner.get("message") or inner.get("detail") or inner
        return str(inner)[:500]
    return str(response)[:500]


def is_html(content_type: str) -> bool:
    """Return whether a response is an HTML page, such as a login form."""
    return content_type.lower().startswith(("text/html", "application/xhtml+xml"))


def read_error(headers: Headers, body: bytes) -> tuple[object, str]:
    """Return an error response's parsed JSON, or None, and its message. The body of a redirect is left out, as it repeats the target."""
    if location := header_of(headers, "location"):
        return None, f"redirected to {without_secrets(location).partition('?')[0][:500]}"
    try:
        parsed = json.loads(body)
    except ValueError, RecursionError:
        return None, body[:500].decode("utf-8", "replace").strip()
    return parsed, error_text(parsed)


def relayed_error(spec: ModelSpec, status: int, headers: Headers, body: bytes) -> tuple[int, bytes]:
    """Return the status and body for the client. Raises NoCapacity if the server is busy, and EngineFailed if it is at fault.

    The error is relayed with 2 changes. llama.cpp's 500 for a malformed request becomes 400. An error that says in words that the prompt is
    too long gets the code `context_length_exceeded`, which tells agent clients to shorten their conversation.
    """
    parsed, message = read_error(headers, body)
    error = error_for_status(spec, status, message, retry_after_s(dict(headers)))
    if not isinstance(error, InvalidField) and status not in _RELAYED:
        raise error
    details = parsed.get("error", parsed) if isinstance(parsed, dict) else None
    if isinstance(details, dict) and not isinstance(details.get("code"), str) and SERVER_SAYS_TOO_LONG.search(message):
        details["code"] = "context_length_exceeded"
        if spec.engine == LLAMA_SERVER or spec.cache_tokens:
            is_batch = _TOO_LARGE in message and "batch_tokens" in spec.options
            message = _BATCH_ADVICE.sub(r" in the context size (\1 tokens); split it", _with_advice(spec, message))
            details["message"] = (
                f"{message} (the limit comes from options.batch_tokens)" if is_batch else with_context_setting(spec, message)
            )
        elif (advised := _with_advice(spec, message)) != message:
            details["message"] = advised
        body = json.dumps(parsed).encode()
    return 400 if status == 500 else status, body


def status_in_event(error: object) -> int:
    """Return the status of an error that a server sent as the first event of a stream, as TGI does for invalid requests, or else 502."""
    if isinstance(error, dict):
        for name in ("http_status_code", "status_code", "status", "code"):
            if type(error.get(name)) is int and 400 <= error[name] < 600:
                return int(error[name])
    return 502
