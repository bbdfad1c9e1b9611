"""The names that APIs and engines have for one request field, and the test for a misspelt name."""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

# The first name of each row is the one that Roost uses. `roost.relay.output_fields` knows which names each engine reads.
_ROWS: Final = (
    ("max_tokens", "max_completion_tokens", "n_predict", "max_new_tokens", "max_output_tokens", "num_predict"),
    ("stop", "stop_sequences", "stop_sequence", "stopping_strings"),
    ("seed", "random_seed"),
    ("n", "n_cmpl"),
    ("repeat_penalty", "repetition_penalty"),
    ("min_tokens", "min_new_tokens"),
    ("thinking_budget_tokens", "reasoning_budget_tokens", "thinking_token_budget"),
    ("include_stop_str_in_output", "no_stop_trim"),
    ("instruction", "instruct"),
)
SYNONYMS: Final[Mapping[str, tuple[str, ...]]] = {name: row for row in _ROWS for name in row}
OUTPUT_FIELDS: Final = frozenset(
    {
        *SYNONYMS, "chat_template_kwargs", "frequency_penalty", "grammar", "guided_choice", "guided_grammar", "guided_json",
        "guided_regex", "ignore_eos", "json_schema", "logit_bias", "min_p", "presence_penalty", "reasoning_effort", "response_format",
        "structured_outputs", "temperature", "tool_choice", "tools", "top_k", "top_p", "typical_p",
    }
) - {"instruction", "instruct"}  # fmt: skip
"""The common fields that change what a model generates."""

MIN_MISSPELT_LETTERS: Final = 9  # shorter names have real neighbours: top_a and top_k, speed and seed
_MAX_NAME_CHARACTERS: Final = 40


def names_of(name: str) -> tuple[str, ...]:
    """Return all names of a field, Roost's own first."""
    return SYNONYMS.get(name, (name,))


def _letters(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "").strip()


_BY_LETTERS: Final = {_letters(name): name for name in sorted(OUTPUT_FIELDS)}


def respelled(name: str) -> str:
    """Return the output field that `name` is apart from its case and separators, as `topP` is `top_p`, or ""."""
    return _BY_LETTERS.get(_letters(name), "") if len(name) <= _MAX_NAME_CHARACTERS else ""


def meant_by(name: str) -> str:
    """Return the output field of which `name` is a misspelling by one letter, or ""."""
    return _nearest(_letters(name)) if len(name) <= _MAX_NAME_CHARACTERS else ""


@lru_cache(maxsize=1024)
def _nearest(letters: str) -> str:
    if letters in _BY_LETTERS:
        return ""
    for known, name in _BY_LETTERS.items():
        is_other_number = len(known) > 1 and letters.removesuffix("s") == known.removesuffix("s")  # as in stops and tool
        if is_other_number or (len(known) >= MIN_MISSPELT_LETTERS and _is_one_edit(letters, known)):
            return name
    return ""


def _is_one_edit(first: str, second: str) -> bool:
    """Return whether two different words become equal if one letter is added, dropped, replaced or swapped with the next."""
    while first and first[0] == second[:1]:
        first, second = first[1:], second[1:]
    is_swapped = first[:2] == second[1::-1] and first[2:] == second[2:]
    return is_swapped or first[1:] in (second, second[1:]) or first == second[1:]
