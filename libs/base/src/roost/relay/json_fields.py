"""Split a JSON object into its top-level fields without parsing their values. The bytes of every value stay as they were written."""

import codecs
import itertools
import re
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
