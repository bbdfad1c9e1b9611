"""By which rule a tokenizer cuts text before it joins bytes, in llama.cpp's words. Pure.

A text that is cut otherwise than in training is still answered, only worse, and nobody sees why: so a rule must be one of these exactly.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from roost.cluster.json_tables import Table, table
from roost.worker.store.convert.model_config import UnsupportedModel

_BYTES: Final[Table] = {"type": "ByteLevel", "add_prefix_space": False, "use_regex": True}
_LLAMA_3: Final = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
RULES: Final[Mapping[str, list[Table]]] = {
    "gpt-2": [_BYTES],
    "smollm": [{"type": "Digits", "individual_digits": True}, _BYTES],
    "llama-bpe": [
        {"type": "Split", "pattern": {"Regex": _LLAMA_3}, "behavior": "Isolated", "invert": False},
        {**_BYTES, "use_regex": False},
    ],
}
_WHOLE_WORDS_FIRST: Final = "llama-bpe"  # it takes a word that is a token as that token, whatever the merges say


def pre_tokenizer(tokenizer: Table) -> str:
    """The name that llama.cpp has for the rule of a tokenizer.json. Raises Unfit where it has none, or its tokens are no joined bytes."""
    model = table(tokenizer.get("model"))
    if model.get("type") != "BPE" or model.get("byte_fallback") or tokenizer.get("normalizer"):
        raise UnsupportedModel(f"has a tokenizer ({model.get('type')!r:.40}) that is no plain byte-level BPE")
    rule = _steps(table(tokenizer.get("pre_tokenizer")))
    for name, known in RULES.items():
        if rule == known and bool(model.get("ignore_merges")) == (name == _WHOLE_WORDS_FIRST):
            return name
    raise UnsupportedModel(f"has a tokenizer that cuts text by a rule other than those of {', '.join(RULES)}")


def _steps(rule: Table) -> list[Table]:
    steps = rule.get("pretokenizers") if rule.get("type") == "Sequence" else [rule]
    return [_step(table(step)) for step in steps] if isinstance(steps, list) else []


def _step(step: Table) -> Table:
    """Without what changes no tokens, and with what is meant where nothing is said."""
    told = {key: value for key, value in step.items() if key != "trim_offsets"}
    return {"use_regex": True, **told} if step.get("type") == "ByteLevel" else told
