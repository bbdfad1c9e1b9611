"""The values that an engine's options may have in models.toml."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from roost.cluster.errors import InvalidField
from roost.cluster.names import nearest_names

Option = str | int | float | bool


@dataclass(frozen=True, slots=True)
class OptionRule:
    """The valid values of an engine option: a number in a range, one of `choices`, or (with neither) any non-empty string."""

    lowest: float | None = None
    highest: float | None = None
    is_whole: bool = True
    choices: tuple[str, ...] = ()
    is_any: bool = False  # accepts every value, as for an environment variable
    meaning: str = field(default="", compare=False)  # for the reference, with the default

    def check(self, key: str, value: Option) -> None:
        """Raise InvalidField for `key` if the value is not valid."""
        if self.is_any:
            return
        if self.lowest is None or self.highest is None:
            self._check_text(key, value)
        elif isinstance(value, bool | str) or (self.is_whole and not isinstance(value, int)):
            raise InvalidField(key, f"must be a {'whole ' if self.is_whole else ''}number (got {value!r})")
        elif not self.lowest <= value <= self.highest:
            raise InvalidField(key, f"must be {self.lowest:g}-{self.highest:g} (got {value})")

    def _check_text(self, key: str, value: Option) -> None:
        if not isinstance(value, str) or not value or (self.choices and value not in self.choices):
            expected = f"one of {', '.join(self.choices)}" if self.choices else "a non-empty string"
            raise InvalidField(key, f"must be {expected} (got {value!r})")


def unknown_key(what: str, name: str, known: Iterable[str]) -> str:
    """Build the error text for an unknown key, suggesting similar valid keys."""
    known = sorted(known)
    nearest = nearest_names(name, known)
    hint = f"did you mean {', '.join(nearest)}?" if nearest else f"known: {', '.join(known)}"
    return f"is not {what}; {hint}"
