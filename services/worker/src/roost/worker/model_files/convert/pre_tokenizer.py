"""Map a tokenizer's pre-tokenization rule to its name in llama.cpp. No IO.

The match must be exact, because a wrong rule silently degrades output quality.
"""

from collections.abc import Mapping
from typing import Final

from roost.cluster.values import Table, table
from roost.worker.model_files.convert.model_config import UnsupportedModel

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
_WHOLE_WORDS_FIRST: Final = "llama-bpe"  # the only rule that implies `ignore_merges`


def pre_tokenizer(tokenizer: Table) -> str:
    """Return llama.cpp's name for the rule in a tokenizer.json. Raises UnsupportedModel if it is unknown or not byte-level BPE."""
    model = table(tokenizer.get("model"))
    if model.get("type") != "BPE" or model.get("byte_fallback") or tokenizer.get("normalizer"):
        raise UnsupportedModel(f"has a tokenizer ({model.get('type')!r:.40}) that is not plain byte-level BPE")
    rule = _steps(table(tokenizer.get("pre_tokenizer")))
    for name, known in RULES.items():
        if rule == known and bool(model.get("ignore_merges")) == (name == _WHOLE_WORDS_FIRST):
            return name
    raise UnsupportedModel(f"has an unsupported pre-tokenizer; supported: {', '.join(RULES)}")


def _steps(rule: Table) -> list[Table]:
    steps = rule.get("pretokenizers") if rule.get("type") == "Sequence" else [rule]
    return [_step(table(step)) for step in steps] if isinstance(steps, list) else []


def _step(step: Table) -> Table:
    """Normalise a pre-tokenizer step: drop options that do not affect tokens, and fill in defaults."""
    options = {key: value for key, value in step.items() if key != "trim_offsets"}
    return {"use_regex": True, **options} if step.get("type") == "ByteLevel" else options
