"""Apply a completion's `suffix`, which llama.cpp ignores, by writing the model's fill-in-the-middle prompt. No IO.

llama.cpp's /infill is not used, because it cuts the text to one batch, and its response cannot be continued.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.values import table


class FimMarks(NamedTuple):
    """The special tokens that stand before the prefix, the suffix and the generated middle."""

    prefix: str
    suffix: str
    middle: str


_KNOWN: Final = (
    FimMarks("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),  # Qwen, CodeGemma
    FimMarks("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),  # StarCoder, Granite
    FimMarks("<fim-prefix>", "<fim-suffix>", "<fim-middle>"),  # SantaCoder
    FimMarks("<\uff5cfim\u2581begin\uff5c>", "<\uff5cfim\u2581hole\uff5c>", "<\uff5cfim\u2581end\uff5c>"),  # DeepSeek
    FimMarks("\u2581<PRE>", "\u2581<SUF>", "\u2581<MID>"),  # Code Llama
    FimMarks("<PRE>", "<SUF>", "<MID>"),
    FimMarks("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"),  # GLM
    FimMarks("<|prefix|>", "<|suffix|>", "<|middle|>"),  # Falcon
    FimMarks("<|plamo:fim_prefix|>", "<|plamo:fim_suffix|>", "<|plamo:fim_middle|>"),
)
# A request to /tokenize. A model has a mark if that is one token.
MARKS_QUERY: Final = {"content": [mark for marks in _KNOWN for mark in marks], "parse_special": True, "with_pieces": True}


def marks_among(tokens: list[object]) -> FimMarks | None:
    """Return a model's marks, given its tokens for MARKS_QUERY, or None if it has none."""
    pieces = {str(table(token).get("piece")).replace(" ", "\u2581") for token in tokens}
    return next((marks for marks in _KNOWN if pieces.issuperset(marks)), None)


def suffix_fields(prompt: object, suffix: object, marks: FimMarks | None) -> Mapping[str, object]:
    """Return the fields to replace in a completion request with a `suffix`. Raises InvalidField."""
    if not isinstance(suffix, str):
        raise InvalidField("suffix", "must be text")
    if marks is None:
        if suffix.isspace():  # some editors always send a newline, and any continuation fits before it
            return {}
        raise InvalidField("suffix", "is not supported by this model; leave it out, or use one that can fill in, such as Qwen2.5-Coder")
    if isinstance(prompt, str):
        return {"prompt": _around_the_middle(prompt, suffix, marks)}
    if isinstance(prompt, list) and all(isinstance(each, str) for each in prompt):
        return {"prompt": [_around_the_middle(each, suffix, marks) for each in prompt]}
    raise InvalidField("prompt", "must be text if there is a suffix")


def _around_the_middle(prefix: str, suffix: str, marks: FimMarks) -> str:
    if prefix.rstrip().endswith(marks.middle.removeprefix("\u2581")):  # the client has written such a prompt itself
        return prefix
    return f"{marks.prefix}{prefix}{marks.suffix}{suffix}{marks.middle}"
