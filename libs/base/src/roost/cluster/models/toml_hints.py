"""What to do about a line that is not TOML, where it is a mistake that many make: the parser only says where it stumbled. Pure."""

from __future__ import annotations

import re
from typing import Final

# The first that fits is told; {0} is what was found.
_HINTS: Final = (
    (
        re.compile("[\u2018-\u201f\u00a0\u2000-\u200f\u202f\u2060\u3000\ufeff]"),  # as web pages and word processors write them
        "it has {0!a}, which looks like a plain quote or space and is none",
    ),
    (re.compile(r"(?<=^\[models\.)[^\"'\]]*[^\w.\"'\]-][^\"'\]]*(?=\])"), 'such a name needs quotes: [models."{0}"]'),
    (re.compile(r"(?<==)\s*(?:True|False)\b"), "write true or false, in small letters"),
    (re.compile(r"=\s*\{\s*$|,\s*\}"), "a table in braces stands on one line and has no comma at its end"),
    (re.compile(r"\"[^\"]*\\[^\"]*\""), "a text with backslashes needs single quotes"),
    (re.compile(r"(?<==)\s*[A-Za-z~/.][^\"']*$"), "a text needs quotes"),
)


def hint(line: str) -> str:
    """A sentence, or nothing."""
    for pattern, sentence in _HINTS:
        found = pattern.search(line)
        if found:
            return sentence.format(found[0])
    return ""
