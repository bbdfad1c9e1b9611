"""The names that APIs and engines have for a request's fields, and the settings that a model or its variant applies to them."""

import difflib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import takewhile
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.names import check_aliases, check_model_name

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
MAX_CHARACTERS: Final = 100_000  # of one name's settings, as JSON
MAX_TOKENS_FIELDS: Final = ("max_tokens", "max_completion_tokens", "n_predict")  # one setting under three names
SYSTEM_ROLES: Final = ("system", "developer")
_FIXED: Final = frozenset(
    {"model", "messages", "prompt", "input", "stream", "stream_options", "n", "n_cmpl", "priority", "service_tier"}  # read for routing
    | {"id_slot", "lora", "lora_path", "cache_salt"}  # set by the worker
)
_NUMBERS: Final = ("temperature", "top_p", "min_p", "presence_penalty", "frequency_penalty", "repeat_penalty", "typical_p")
_WHOLE_NUMBERS: Final = ("top_k", "seed", "repeat_last_n", *MAX_TOKENS_FIELDS)
SAMPLING_FIELDS: Final = frozenset({*_NUMBERS, *_WHOLE_NUMBERS})

Values = Mapping[str, object]


def names_of(name: str) -> tuple[str, ...]:
    """Return all names of a field, Roost's own first."""
    return SYNONYMS.get(name, (name,))


@lru_cache(maxsize=1024)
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


@dataclass(frozen=True, slots=True)
class RequestSettings:
    """Changes to a request, in the field names of OpenAI's chat API. Raises InvalidField.

    `removed` fields go first, and a dot leads into an object. `defaults` then fill what is unset, and `forced` values replace what is set.
    Objects are merged by key. `system` is the system prompt of a chat that has none, and `messages` (role and text) follow that.
    """

    defaults: Values = field(default_factory=dict)
    forced: Values = field(default_factory=dict)
    removed: tuple[str, ...] = ()
    system: str = ""
    messages: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        for key in ("defaults", "forced", "removed"):
            for name in getattr(self, key):
                if not name or name.partition(".")[0].lower() in _FIXED:
                    raise InvalidField(key, f"cannot have {name!r}, which only a client or Roost may set")
        for key in ("defaults", "forced"):
            for name, value in getattr(self, key).items():
                _check_value(f"{key}.{name}", name, value)
        try:
            values = [self.defaults, self.forced, self.removed, self.system, *self.messages]
            length = len(json.dumps(values, allow_nan=False, ensure_ascii=False).encode())
        except (TypeError, ValueError) as error:
            raise InvalidField("", "may only have values that JSON has: no dates, nan or inf") from error
        if length > MAX_CHARACTERS:
            raise InvalidField("", f"has {length} characters; at most {MAX_CHARACTERS} are allowed")

    def __bool__(self) -> bool:
        return bool(self.defaults or self.forced or self.removed or self.system or self.messages)

    @property
    def fields(self) -> set[str]:
        """The request's fields that get a value."""
        return {*self.defaults, *self.forced}

    def with_opening[M](self, chat: Sequence[M], role_of: Callable[[M], str], message: Callable[[str, str], M]) -> list[M]:
        """Return a chat with the system prompt and the messages of the settings. `message` builds one from its role and text."""
        system = list(takewhile(lambda each: role_of(each) in SYSTEM_ROLES, chat))
        rest = chat[len(system) :]
        if self.system and not system:
            system = [message("system", self.system)]
        return [*system, *(message(role, text) for role, text in self.messages), *rest]

    def changes(self, given: Callable[[str], object]) -> dict[str, object]:
        """Return the new value of each field that the settings touch. `given` returns a request's value. None is an absent field."""
        found: dict[str, object] = {}

        def current(name: str) -> object:
            return found[name] if name in found else given(name)

        for path in self.removed:
            name, _, inner = path.partition(".")
            found |= {name: _without(current(name), inner)} if inner else dict.fromkeys(_spellings(name))
        unset = [name for name in self.defaults if all(current(other) is None for other in names_of(name) if other != name)]
        found |= {name: _merged(self.defaults[name], current(name)) for name in unset}
        for name, value in self.forced.items():
            others = [other for other in names_of(name) if other not in self.forced and current(other) is not None]
            found |= dict.fromkeys([*_spellings(name), *others]) | {name: _merged(current(name), value)}
        return found


NO_SETTINGS: Final = RequestSettings()


@dataclass(frozen=True, slots=True)
class ModelVariant:
    """A further name of a model. It shares the loaded model, and has its own `request` settings instead of the model's."""

    name: str
    request: RequestSettings = NO_SETTINGS
    aliases: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        check_model_name(self.name, "variants")
        check_aliases(self.aliases, f"variants.{self.name}.aliases")


def _check_value(key: str, name: str, value: object) -> None:
    if "." in name:
        raise InvalidField(key, "has a dot inside its quotes; remove the quotes to set a key of an object")
    if (name in _NUMBERS and type(value) not in (int, float)) or (name in _WHOLE_NUMBERS and type(value) is not int):
        kind = "whole number" if name in _WHOLE_NUMBERS else "number"
        raise InvalidField(key, f"must be a {kind} (got {value!r:.80})")
    if name in ("temperature", "top_p", "min_p", "repeat_penalty") and isinstance(value, int | float) and value < 0:
        raise InvalidField(key, f"must be 0 or more (got {value})")
    if name == "num_predict":
        raise InvalidField(key, "is Ollama's name; write max_tokens")
    if name not in SAMPLING_FIELDS and (meant := difflib.get_close_matches(name, SAMPLING_FIELDS, 1, 0.9)):
        raise InvalidField(key, f"looks misspelt; did you mean {meant[0]}?")
    if name == "stop" and not (isinstance(value, str) or (isinstance(value, list) and all(isinstance(each, str) for each in value))):
        raise InvalidField(key, f"must be a string or a list of strings (got {value!r:.80})")


def _spellings(name: str) -> tuple[str, ...]:
    return MAX_TOKENS_FIELDS if name in MAX_TOKENS_FIELDS else (name,)


def _merged(lower: object, upper: object) -> object:
    if isinstance(lower, dict) and isinstance(upper, dict):
        return lower | {key: _merged(lower.get(key), value) for key, value in upper.items()}
    return lower if upper is None else upper


def _without(value: object, path: str) -> object:
    name, _, inner = path.partition(".")
    if not isinstance(value, dict) or name not in value:
        return value
    return value | {name: _without(value[name], inner)} if inner else {key: each for key, each in value.items() if key != name}
