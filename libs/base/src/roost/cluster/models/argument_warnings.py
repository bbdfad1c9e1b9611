"""Find likely mistakes in the `args` that an entry adds to a preset. They are no errors, since a wrapper may accept anything. No IO."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Final

_PACKED: Final = re.compile(r"--?[a-z][\w.-]*\s+\S")  # a flag and its value in one word
# For each flag that a preset passes itself: the option that makes it work, and the remedy.
_OWN_FLAGS: Final = {
    "--port": ("port", "remove it, or set options.port instead"),
    "--served-model-name": ("served_name", "remove it, and give the model another name with `aliases`"),
    "--api-key": ("api_key", "remove it, and give callers keys with `roost api-keys create`"),
    "--model": ("", "remove it, and name the weights in `source`"),
    "--model-path": ("", "remove it, and name the weights in `source`"),
}


def argument_warnings(name: str, entry: Mapping[str, object]) -> list[str]:
    """Return a warning for each argument in a model's table that will probably keep its server from starting or responding."""
    args, options = entry.get("args"), entry.get("options")
    if not entry.get("preset") or "command" in entry or not isinstance(args, list):
        return []
    option_names = set(options) if isinstance(options, Mapping) else set()
    problems = _problems([str(each) for each in args], option_names, name)
    return [f"args of {name}: {problem}" for problem in problems]


def _problems(words: list[str], option_names: set[str], name: str) -> Iterator[str]:
    for position, word in enumerate(words):
        flag, _, value = word.partition("=")
        flag = flag.replace("_", "-")
        if _PACKED.match(word):
            flag = word.split()[0]
            yield f"{flag} and its value are one argument; write them as two, as in {json.dumps([flag, 'VALUE'])}"
        elif flag in _OWN_FLAGS:
            option, remedy = _OWN_FLAGS[flag]
            value = value or "".join(words[position + 1 : position + 2])
            if not (value.startswith("{") or value == name or any(each.startswith(option) for each in option_names if option)):
                yield f"Roost sets {flag} itself, and relies on its own value; {remedy}"
