"""Expand llama-swap's macros, and split its commands into arguments. No IO."""

import re
import shlex
from collections.abc import Mapping
from typing import Final

from roost.cli.llama_swap.document import UnquotedText, as_text
from roost.cluster.errors import InvalidField
from roost.worker.engines.command.command_line import escape_placeholders

PORT: Final = "${PORT}"
PID: Final = "${PID}"
MAX_EXPANDED_CHARACTERS: Final = 256 * 1024  # nested macros can grow exponentially

_MACRO: Final = re.compile(r"\$\{[\w-]+\}", re.ASCII)
_VARIABLE: Final = re.compile(r"\$\{env\.(\w+)\}", re.ASCII)
_SECRET_NAME: Final = re.compile(r"KEY|TOKEN(?!S|IZER)|SECRET|PASS|CREDENTIAL|AUTH|COOKIE|(?:^|_)(?:PAT|PW|DSN)$|_PWD$", re.IGNORECASE)
_SECRET_VALUE: Final = re.compile(r"://[^/\s]+@|^(?:sk-|hf_|gh[pos]_)")
_WINDOWS_PATH: Final = re.compile(r"""(?:^|[\s="])[A-Za-z]:\\\w""")


class MacroScope:
    """Expands the llama-swap macros of one model. `copied` collects the environment variables whose values were substituted."""

    def __init__(self, macros: Mapping[str, object], environment: Mapping[str, str]) -> None:
        """Store the llama-swap `macros`, given in definition order. Each macro may refer to earlier ones."""
        self._macros = {f"${{{name}}}": value for name, value in macros.items()}
        self._environment = environment
        self.copied: set[str] = set()

    def expand(self, value: object, key: str) -> str:
        """Expand the macros in a llama-swap config value. Raises InvalidField.

        ${PORT} and ${PID} are left unexpanded, as are environment variables that are unset or hold secrets.
        """
        text = as_text(value, key)
        for macro, defined in reversed(self._macros.items()):
            if macro not in text:  # a macro for `filters` may be a list or mapping
                continue
            replacement = as_text(defined, f"macros.{macro[2:-1]}")
            if len(text) + text.count(macro) * len(replacement) > MAX_EXPANDED_CHARACTERS:
                raise InvalidField(key, f"expands to more than {MAX_EXPANDED_CHARACTERS} characters")
            text = text.replace(macro, replacement)
        for macro in _MACRO.findall(text):
            if macro != PORT and (macro, key) != (PID, "cmdStop"):
                raise InvalidField(key, f"uses {macro}, which is not defined under `macros` before its use")
        return _VARIABLE.sub(self._value_of, text)

    def expand_value(self, value: object, key: str) -> object:
        """Expand the macros in a value of any type. A text that is just one macro takes that macro's type. Raises InvalidField."""
        if isinstance(value, dict):
            return {self.expand(name, key): self.expand_value(each, key) for name, each in value.items()}
        if isinstance(value, list):
            return [self.expand_value(each, key) for each in value]
        if not isinstance(value, str):
            return value
        if (whole := self._macros.get(value)) is not None and not isinstance(whole, str):
            return MacroScope({name[2:-1]: each for name, each in self._macros.items() if name != value}, {}).expand_value(whole, key)
        text = self.expand(value, key)
        return UnquotedText(text).typed() if isinstance(value if whole is None else whole, UnquotedText) else text

    def _value_of(self, found: re.Match[str]) -> str:
        name = found[1]
        if name not in self._environment or self._is_secret(name):
            return found[0]
        self.copied.add(name)
        return self._environment[name]

    def _is_secret(self, name: str) -> bool:
        return bool(_SECRET_NAME.search(name) or _SECRET_VALUE.search(self._environment.get(name, "")))

    def why_unresolved(self, text: str) -> str:
        """Return why macro expansion left an ${env.NAME} in `text` (the variable is secret or unset), or "" if none is left."""
        found = _VARIABLE.search(text)
        if found is None:
            return ""
        return f"uses {found[0]}, which {'looks like a secret and is not copied' if self._is_secret(found[1]) else 'is not set here'}"

    def number(self, value: object, key: str) -> int | None:
        """Expand macros in the value of config key `key` and parse it as an integer, or None if it is absent. Raises InvalidField."""
        text = self.expand(value, key).strip()
        if text and not re.fullmatch(r"[+-]?[0-9]{1,12}(?:\.0*)?", text):
            raise InvalidField(key, f"must be a whole number (got {text[:80]!r})")
        return int(float(text)) if text else None

    def arguments(self, value: object, key: str) -> list[str]:
        """Expand the macros in a llama-swap command and split it with POSIX quoting. Drop `#` comment lines and line-ending backslashes."""
        text = self.expand("\n".join(_code_lines(as_text(value, key))), key)
        if _WINDOWS_PATH.search(text):
            raise InvalidField(key, "has a Windows path; write the path that the worker sees, with forward slashes")
        try:
            return shlex.split("\n".join(line.strip()[:-1] if line.strip().endswith("\\") else line for line in _code_lines(text)))
        except ValueError as error:
            raise InvalidField(key, "has a quote that is not closed") from error


def _code_lines(text: str) -> list[str]:
    return [line for line in text.split("\n") if not line.strip().startswith("#")]


def as_template(text: str) -> str:
    """Convert part of a llama-swap command to Roost's placeholder syntax, in which ${PORT} is written {port}.

    Literal text that Roost would mistake for a placeholder is escaped.
    """
    return "{port}".join(map(escape_placeholders, text.split(PORT)))
