"""Find one text field in a multipart/form-data body, without copying the files beside it."""

import re
from typing import Final

from roost.cluster.errors import InvalidField

MAX_PARTS: Final = 1_000
MAX_PART_HEAD_BYTES: Final = 16 * 1024
_BOUNDARY: Final = re.compile(r'multipart/form-data\s*;(?:.*;)?\s*boundary=(?:"([^"]+)"|([^\s;]+))', re.IGNORECASE)
_NAME: Final = re.compile(rb'(?im)^content-disposition:\s*form-data\s*;(?:(?:[^"\r\n]|"[^"\r\n]*")*?;)??\s*name=(?:"([^"]*)"|([^\s;]+))')


def find_field(body: bytes, content_type: str, name: str) -> slice | None:
    """Return where the value of the field is in the body, or None. Raises InvalidField for a malformed form or a repeated field."""
    boundary = _BOUNDARY.match(content_type)
    if boundary is None:
        raise InvalidField("content-type", "must be multipart/form-data with a boundary")
    delimiter = b"\r\n--" + (boundary[1] or boundary[2]).encode("latin-1")
    found: slice | None = None
    start = len(delimiter) - 2 if body.startswith(delimiter[2:]) else body.find(delimiter) + len(delimiter)
    for _ in range(MAX_PARTS):
        if body.startswith(b"--", start):
            return found
        head_end, end = body.find(b"\r\n\r\n", start, start + MAX_PART_HEAD_BYTES), body.find(delimiter, start)
        if not 0 <= head_end < end:
            raise InvalidField("body", "is not a complete multipart form")
        named = _NAME.search(body[start:head_end])
        if named is not None and (named[1] or named[2]) == name.encode():
            if found is not None:
                raise InvalidField(name, "is given twice")
            found = slice(head_end + 4, end)
        start = end + len(delimiter)
    raise InvalidField("body", f"has more than {MAX_PARTS} parts")
