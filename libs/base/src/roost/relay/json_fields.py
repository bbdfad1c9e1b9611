"""Work on a request's JSON text without parsing its values, whose bytes stay as they were written. No IO."""

import codecs
import itertools
import re
import zlib
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import Raw

from roost.cluster.errors import InvalidField

Fields = dict[str, Raw]

MAX_FIELDS: Final = 10_000
_SMALL_BYTES: Final = 256 * 1024  # a smaller body cannot have enough fields to take much memory
_OBJECT: Final = msgspec.json.Decoder(Fields)
_NUMBER: Final = msgspec.json.Decoder(int | float)
_decoder_for: Final[Callable[[Any], msgspec.json.Decoder[Any]]] = cache(msgspec.json.Decoder)
_NULL: Final = Raw(b"null")
_ESCAPE: Final = re.compile(rb"\\(?:\\|u[dD][89abAB]..\\u[dD][c-fC-F]..|(u[dD][89a-fA-F]..))")  # group 1: half a surrogate pair
MEDIA_BYTES: Final = 2048  # stand for one file: about 500 tokens of text, which is what a picture takes

_STEP: Final = MEDIA_BYTES // 2  # a longer string covers one whole step
_SAMPLED_BYTES: Final = 16_384  # of a file, for its checksum; a false match costs only a prefill
_MAX_STRINGS: Final = 1024  # per prompt, to bound the time that a request can take
# Every _STRIDE-th byte is enough to show that most texts have no run of MEDIA_BYTES without a space.
_STRIDE: Final = 23
_ONLY_SPACES: Final = bytes(byte == ord(" ") for byte in range(256))
_WITHOUT_SPACES: Final = bytes(MEDIA_BYTES // _STRIDE)
# What precedes base64 data in the APIs of OpenAI, Anthropic and model servers, up to the string's opening quote.
_MEDIA_KEY: Final = re.compile(rb'"(?:\w{0,24}_)?(?:data|url|images?|audio|video|file|mask|b64_json|base64)"\s{0,16}:[\s\[]{0,64}"$')
_NEXT_IN_LIST: Final = re.compile(rb'"\s{0,16},\s{0,64}"')


class _CountedName(str):
    """A `str` subclass for JSON keys, used to limit how many keys a request body may have and so bound memory use.

    The msgspec parser calls a hook for each value of a custom type, which lets the keys be counted during parsing.
    """

    __slots__ = ()


def split_object(body: bytes) -> Fields:
    """Return the fields of a JSON object. Raises InvalidField."""
    try:
        if len(body) <= _SMALL_BYTES:
            return _OBJECT.decode(body)
        counter = itertools.count()

        def counted(_: type, name: str) -> _CountedName:
            if next(counter) >= MAX_FIELDS:
                raise InvalidField("body", f"has more than {MAX_FIELDS} top-level fields")
            return _CountedName(name)

        return {str(name): raw for name, raw in msgspec.json.decode(body, type=dict[_CountedName, Raw], dec_hook=counted).items()}
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise InvalidField("body", f"must be a JSON object: {error}") from None


def repaired(body: bytes) -> bytes:
    """Return the JSON body without a byte-order mark, and with each unpaired surrogate escape (a cut emoji) replaced by U+FFFD."""
    return _ESCAPE.sub(lambda escape: rb"\ufffd" if escape[1] else escape[0], body.removeprefix(codecs.BOM_UTF8))


def join_object(fields: Fields) -> bytes:
    """Return the JSON object with these fields."""
    return msgspec.json.encode(fields)


def raw(value: object) -> Raw:
    """Encode `value` as raw JSON, for use as a field's value in `join_object()`."""
    return Raw(msgspec.json.encode(value))


def value_of[T](fields: Fields, name: str, kind: type[T]) -> T | None:
    """Return a field's value, or None if it is absent or of another type. An integer may be written as 3.0."""
    field = fields.get(name)
    if field is None:
        return None
    try:
        if kind is int:
            number: Any = _NUMBER.decode(field)
            return int(number) if number % 1 == 0 else None  # type: ignore[return-value]
        found: T = _decoder_for(kind).decode(field)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return found


def is_set(fields: Fields, name: str) -> bool:
    """Return whether a field is present and not null."""
    field = fields.get(name)
    return field is not None and field != _NULL


def with_short_media(prompt: bytes) -> bytes:
    """Replace each long base64 string that holds media by MEDIA_BYTES that depend on its content."""
    if _WITHOUT_SPACES not in prompt[::_STRIDE].translate(_ONLY_SPACES):
        return prompt
    parts: list[bytes] = []
    kept_from = at = 0
    for _ in range(_MAX_STRINGS):
        while at + _STEP <= len(prompt) and (prompt.find(b" ", at, at + _STEP) >= 0 or prompt.find(b'"', at, at + _STEP) >= 0):
            at += _STEP
        if at + _STEP > len(prompt) or (end := prompt.find(b'"', at)) < 0:
            break
        start, at = prompt.rfind(b'"', 0, at) + 1, end
        follows_media = bool(parts) and _NEXT_IN_LIST.fullmatch(prompt, kept_from, start)
        is_media = prompt.startswith(b"data:", start) or _MEDIA_KEY.search(prompt, max(0, start - 128), start) or follows_media
        if is_media and end - start > MEDIA_BYTES and prompt.find(b" ", start, end) < 0:
            digest = b"%08x%08x" % (zlib.crc32(prompt[start : end : 1 + (end - start) // _SAMPLED_BYTES]), end - start)
            parts += [prompt[kept_from:start], digest * (MEDIA_BYTES // len(digest))]
            kept_from = end
    return b"".join([*parts, prompt[kept_from:]]) if parts else prompt
