"""Decode the text files that users write. No IO."""

import json
from typing import Final

lazy import chardet

_SPREADSHEET_ENCODINGS: Final = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252")


def decoded(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and convert line ends to LF. Raises UnicodeDecodeError."""
    return content.decode(json.detect_encoding(content), errors).replace("\r\n", "\n").replace("\r", "\n")


def table_encoding(content: bytes) -> str:
    """Return the encoding of a file that may also be in Windows-1252, such as a spreadsheet's export."""
    found = chardet.detect(content, include_encodings=_SPREADSHEET_ENCODINGS, max_bytes=len(content) + 1, prefer_superset=False)["encoding"]
    return "utf-8" if found is None or found == "ascii" else found  # `content` may be only the file's start


def is_misread(text: str, encoding: str) -> bool:
    """Return whether text that was read as Windows-1252 has characters of UTF-8, which that has garbled."""
    return encoding == "Windows-1252" and not text.encode(encoding, "replace").decode("utf-8", "ignore").isascii()
