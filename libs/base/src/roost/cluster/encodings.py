"""Decode text files in the encodings that editors and spreadsheets use, such as UTF-8 and UTF-16. No IO."""

import codecs
from typing import Final

WINDOWS_FALLBACK: Final = "roost.windows-1252"  # a codec error handler: bytes that are not UTF-8 are read as Windows-1252
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # starts like UTF-16's, so it comes first
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(head: bytes) -> str:
    """Detect a text file's encoding from its first bytes: by its byte-order mark, or by the zero bytes of UTF-16. Default to UTF-8."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    match [byte == 0 for byte in head[:4]]:
        case [False, True, False, True]:
            return "utf-16-le"
        case [True, False, True, False]:
            return "utf-16-be"
    return "utf-8"


def decoded(content: bytes, errors: str = "strict") -> str:
    """Decode a text file, and convert its line ends to LF. Raises UnicodeDecodeError."""
    return content.decode(encoding_of(content), errors).replace("\r\n", "\n").replace("\r", "\n")


def appended_line(content: bytes, line: str) -> bytes:
    """Return the bytes to append to a text file so that it gains this line, in the file's encoding and after any unfinished last line."""
    encoding = encoding_of(content).removesuffix("-sig")
    if encoding in {"utf-16", "utf-32"}:  # these codecs would write another byte-order mark
        encoding += "-le" if content.startswith(codecs.BOM_UTF16_LE) else "-be"
    text = decoded(content, "replace")
    separator = "\n" if text and not text.endswith("\n") else ""
    return f"{separator}{line}\n".encode(encoding)


def _as_windows_1252(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeDecodeError) or error.encoding != "utf-8":
        raise error
    return error.object[error.start : error.end].decode("cp1252", "replace"), error.end


codecs.register_error(WINDOWS_FALLBACK, _as_windows_1252)
