"""Suggest fixes for common TOML mistakes, because the parser reports only a position."""

import re
from typing import Final

# The first match wins; {0} is the matched text.
_HINTS: Final = (
    (
        re.compile("[\u2018-\u201f\u00a0\u2000-\u200f\u202f\u2060\u3000\ufeff]"),  # pasted from web pages or word processors
        "replace {0!a} with a plain quote or space",
    ),
    (re.compile(r"(?<=^\[models\.)[^\"'\]]*[^\w.\"'\]-][^\"'\]]*(?=\])"), 'this name needs quotes: [models."{0}"]'),
    (re.compile(r"(?<==)\s*(?:True|False)\b"), "write true or false, in lower case"),
    (re.compile(r"\"[^\"]*\\[^\"]*\""), "a string with backslashes needs single quotes"),
    (re.compile(r"(?<==)\s*[0-9][0-9.]*(?:,[0-9]| ?[A-Za-z])"), 'a number with a unit or commas needs quotes, such as "5m" or "1,000"'),
    (re.compile(r"(?<==)\s*[A-Za-z~/.][^\"']*$"), "a string needs quotes"),
)


def hint(line: str) -> str:
    """Return a suggested fix for an invalid TOML line, or an empty string."""
    for pattern, sentence in _HINTS:
        found = pattern.search(line)
        if found:
            return sentence.format(found[0])
    return ""
