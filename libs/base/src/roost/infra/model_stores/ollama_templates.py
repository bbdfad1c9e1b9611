"""Judge whether the Jinja template in a GGUF file can stand in for a Modelfile's TEMPLATE, which is in Go's language. No IO.

Ollama's library restates each model's own format, so the two usually agree. Only the literal text of a TEMPLATE is compared.
"""

import re
from typing import Final

_ACTION: Final = re.compile(r"\{\{-?\s*(.*?)\s*-?\}\}", re.DOTALL)
_MARKER: Final = re.compile(r"<[^<>\s]{1,40}>|\[/?[A-Z_]{2,40}\]")
_WORD: Final = re.compile(r"[^\W\d_]{3,}")
_OPENS_BLOCK: Final = re.compile(r"(?:if|range|with|define|block)\b")
_FOR_A_FEATURE: Final = re.compile("tool|suffix|think", re.IGNORECASE)  # the library words these parts in its own way


def has_other_format(template: str, file_template: str) -> bool:
    """Return whether a TEMPLATE marks the turns of a chat with nothing that the file's template has."""
    text = _plain_chat_text(template)
    marks = _MARKER.findall(text) or _WORD.findall(text)
    return bool(marks) and not any(mark in file_template for mark in marks)


def has_own_words(template: str, file_template: str) -> bool:
    """Return whether a TEMPLATE puts words into a plain chat that the file's template lacks, such as an instruction."""
    words = _WORD.findall(_MARKER.sub(" ", _plain_chat_text(template)))
    known = file_template.lower()
    return any(word.lower() not in known for word in words if word not in ("system", "user", "assistant"))


def _plain_chat_text(template: str) -> str:
    """Return the literal text of a TEMPLATE, without the branches for tools, reasoning and fill-in-the-middle."""
    parts = _ACTION.split(template)
    texts = [parts[0]]
    is_skipped: list[bool] = []  # for each open block
    for action, text in zip(parts[1::2], parts[2::2], strict=True):
        is_for_feature = _FOR_A_FEATURE.search(action) is not None
        if _OPENS_BLOCK.match(action):
            is_skipped.append(is_for_feature)
        elif is_skipped and action.startswith("else"):
            is_skipped[-1] = is_for_feature
        elif is_skipped and action == "end":
            is_skipped.pop()
        if not any(is_skipped):
            texts.append(text)
    return " ".join(texts)
