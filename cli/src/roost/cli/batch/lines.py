"""Parse a file in OpenAI's batch format into the requests to send. No IO."""

import hashlib
import json
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField

_OLLAMA_ROUTES: Final = (["chat"], ["embed"], ["embeddings"], ["generate"], ["show"])  # below /api


class BatchItem(NamedTuple):
    """One line on one model. `id` changes with anything that affects the result. A line that cannot be sent has a `problem`."""

    id: str
    line: int
    custom_id: str | int | None
    model: str = ""
    url: str = ""
    text: str = ""
    problem: str = ""

    def body(self) -> bytes:
        """Return the request to send. A batch has whole responses, so it is never streamed."""
        fields = {name: value for name, value in json.loads(self.text)["body"].items() if name not in ("stream", "stream_options")}
        return json.dumps(fields | {"model": self.model} | ({"stream": False} if self.url.startswith("/api/") else {})).encode()


def read_items(content: bytes, models: Sequence[str]) -> list[BatchItem]:
    """Return an item for each line, or with `models` for each line and model. Raises InvalidField if the file holds no requests."""
    try:
        text = decoded(content, "surrogateescape")
    except UnicodeDecodeError as error:
        raise InvalidField("input", f"is not valid {error.encoding} text") from error
    first_lines: dict[str | int, int] = {}
    lines = [(number, line.lstrip("\ufeff")) for number, line in enumerate(text.split("\n"), 1)]  # joined files have a mark each
    items = [item for number, line in lines if line.strip() for item in _items_of(number, line, models, first_lines)]
    if all(item.custom_id is None for item in items):
        found = f"line {items[0].line} {items[0].problem}" if items else "it is empty"
        raise InvalidField("input", f"has no request in OpenAI's batch format, which is one JSON object per line: {found}")
    return items


def _items_of(number: int, line: str, models: Sequence[str], first_lines: dict[str | int, int]) -> Iterator[BatchItem]:
    custom_id = None
    try:
        row = _object_of(line)
        if type(row.get("custom_id")) not in (str, int) or row["custom_id"] == "":
            raise ValueError("needs a custom_id, as a string or a whole number")  # noqa: TRY301
        if (first := first_lines.setdefault(row["custom_id"], number)) != number:
            raise ValueError(f"repeats the custom_id of line {first}")  # noqa: TRY301
        custom_id = row["custom_id"]
        _check_request(row, has_model=bool(models))
    except ValueError as error:
        yield BatchItem(_id_of(number, line), number, custom_id, problem=str(error))
        return
    for model in models or (row["body"]["model"],):
        yield BatchItem(_id_of(custom_id, row["url"], row["body"] | {"model": model}), number, custom_id, model, row["url"], line)


def _object_of(line: str) -> dict[str, Any]:
    try:
        row = json.loads(line.encode())
    except UnicodeError:
        raise ValueError("is not UTF-8 text") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"is not valid JSON: {error.msg} at column {error.colno}") from None
    except RecursionError:
        raise ValueError("is nested too deeply") from None
    if not isinstance(row, dict):
        raise ValueError("is not a JSON object")  # noqa: TRY004
    return row


def _check_request(row: dict[str, Any], *, has_model: bool) -> None:
    url, body = row.get("url"), row.get("body")
    if str(method := row.get("method", "POST")).strip().upper() != "POST":
        raise ValueError(f"has the method {method!r:.20} instead of POST")
    if not (isinstance(url, str) and url.startswith("/") and url.isprintable() and _is_inference_path(url)):
        raise ValueError('needs a url such as "/v1/chat/completions"')
    if not isinstance(body, dict):
        raise ValueError("needs a body, as a JSON object")  # noqa: TRY004
    if not (has_model or (isinstance(body.get("model"), str) and body["model"])):
        raise ValueError("names no model in its body; add one, or use --model")


def _is_inference_path(url: str) -> bool:
    """Return whether a URL can only reach a model, however the gateway or a proxy reads it. A model's entry may add routes of its own."""
    parts = unquote(url.partition("?")[0].partition("#")[0]).split("/")[1:]
    if url.startswith("//") or "." in parts or any(".." in part or "%" in part or "\\" in part for part in parts):
        return False
    first, *rest = [part for part in parts if part not in ("", "v1")] or [""]
    return rest in _OLLAMA_ROUTES if first == "api" else first not in ("", "admin", "console")


def _id_of(*parts: object) -> str:
    return "batch_req_" + hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:32]
